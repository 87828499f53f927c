"""Runs the rounds of all mirrors on the Raft leader. Their state is in the ledger, so the next leader goes on."""

import collections
import contextlib
import logging
import math
import time

from p2pfs import errors, green
from p2pfs.formats.problems import Problem, printable_text
from p2pfs.ledger.bulk import all_rows
from p2pfs.ledger.rows import MIRROR, Row, RowKey
from p2pfs.mirror import expiry
from p2pfs.mirror.copy_writer import Copy, Superseded
from p2pfs.mirror.manage_mirrors import open_source
from p2pfs.mirror.node_services import MirrorSite
from p2pfs.mirror.records import REQUESTS, Mirror, Requests, load_record
from p2pfs.mirror.report import mirror_problems, tell_source
from p2pfs.mirror.source_interface import Depth, Source
from p2pfs.restore.pin_rows import distinct
from p2pfs.worker import Worker

log = logging.getLogger(__name__)

TICK_S = 1.0
POLL_S = 0.2
COMPARE_EVERY_MS = 24 * 3600 * 1000
EXPIRE_EVERY_S = 3600.0
MAX_RETRY_S = 600.0
"""The pause before failed rows, or a round that found no space, are tried again doubles up to this."""
MAX_RECONNECT_S = 30.0


class MirrorWorker(Worker):
    """Keeps a greenlet for each mirror while this node leads."""

    def __init__(self, site: MirrorSite) -> None:
        super().__init__("mirrors")
        self._site = site
        self._running: dict[Row, green.Greenlet] = {}
        self._errors: dict[str, str] = {}
        """Why rounds have stopped, for the case that the ledger has no space for it."""
        self._seen: object = None
        self._add_loop("assign", self._assign, wakes_on=[site.ledger.raft_node.changes])

    def progress(self) -> str:
        """Name the mirrors that this node runs."""
        return ", ".join(row.row_key.key for row in self._running)

    def problems(self) -> list[Problem]:
        """Report copies that are stopped, incomplete or old, and mass deletions."""
        return mirror_problems(self._site, self._errors)

    def _assign(self) -> green.Pause:
        raft_node = self._site.ledger.raft_node
        state = raft_node.raft.is_leader and (raft_node.generation, raft_node.applied.seq)
        with contextlib.suppress(errors.Unready):
            if state != self._seen:
                rows = set(raft_node.read(lambda it: list(all_rows(it, MIRROR))) if state else ())
                green.kill_all([self._running.pop(row) for row in self._running.keys() - rows])
                for row in rows - self._running.keys():
                    self._running[row] = self._group.supervise(row.row_key.key, self._run, row)
                self._seen = state
        return green.Idle(POLL_S) if state == self._seen else TICK_S

    def _run(self, row: Row) -> None:
        mirror = load_record(Mirror, row)
        with contextlib.closing(_Runner(self._site, mirror, self._errors)) as runner:
            while mirror.state in ("following", "promoted"):
                with contextlib.suppress(errors.Unreachable, errors.DeadlinePassed, errors.NotFound, errors.NoSpace):
                    runner.step()  # these errors are the ledger's, and `status` shows them
                green.sleep(POLL_S)


class _Runner:
    """Decides when a mirror's rounds run, and how deep."""

    def __init__(self, site: MirrorSite, mirror: Mirror, stopped: dict[str, str]) -> None:
        self._site = site
        self._mirror = mirror
        self._stopped = stopped
        self._source: Source | None = None
        self._served = 0
        self._round_at = self._retry_at = self._expire_at = -math.inf
        self._retry_s = self._pause_s = TICK_S

    def close(self) -> None:
        self._stopped.pop(self._mirror.name, None)
        if self._source:
            self._source.close()

    def step(self) -> None:
        row_key, now = RowKey(self._mirror.kind(REQUESTS)), time.monotonic()
        requests = load_record(Requests, self._site.ledger.raft_node.cached_rows([row_key])[row_key])
        if now >= self._expire_at:
            self._expire_at = now + min(EXPIRE_EVERY_S, self._mirror.retain_s / 4)
            collections.deque(expiry.expire(self._open()), maxlen=0)
        if self._mirror.state == "following" and (now >= self._round_at or requests.last > self._served):
            copy = self._open()
            try:
                self._run_round(copy)
            except Superseded:
                return
            except errors.P2pfsError as error:
                self._record_error(copy, error)

    def _open(self) -> Copy:
        copy = Copy(self._site, self._mirror.name)
        if copy.mirror != self._mirror:
            raise Superseded("the settings have changed")
        return copy

    def _depth(self, copy: Copy) -> Depth:
        progress, requests = copy.progress, copy.requests
        if requests.verify > progress.served:
            return Depth.VERIFY
        if abs(self._site.clock.now_ms() - progress.compared_ms) >= COMPARE_EVERY_MS:
            return Depth.COMPARE
        if requests.last > progress.served:
            return Depth.SYNC
        return Depth.RETRY if time.monotonic() >= self._retry_at else Depth.CHANGES

    def _run_round(self, copy: Copy) -> None:
        if copy.progress.scope != (scope := distinct(self._mirror.source, *self._mirror.only)):
            copy.note(scope=scope, compared_ms=0, complete_ms=0)
        depth = self._depth(copy)
        copy.note(error="", repaired=0 if depth == Depth.VERIFY else copy.progress.repaired)
        self._stopped.pop(self._mirror.name, None)
        self._source = self._source or open_source(self._site, self._mirror)
        period = self._source.sync(copy, depth)
        copy.note(served=copy.requests.last, finished=copy.requests.last)
        copy.end_round(period.end_ms, period.start_ms)
        self._served, self._pause_s = copy.requests.last, TICK_S
        self._round_at = time.monotonic() + self._mirror.interval_s
        tell_source(self._source, copy, self._site.clock.now_ms())
        if copy.progress.complete_ms == period.start_ms:
            self._retry_at, self._retry_s = -math.inf, TICK_S
        elif depth >= Depth.RETRY:
            self._retry_at, self._retry_s = time.monotonic() + self._retry_s, min(MAX_RETRY_S, 2 * self._retry_s)

    def _record_error(self, failed: Copy, error: errors.P2pfsError) -> None:
        is_full = isinstance(error, errors.NoSpace)
        text = printable_text(f"this cluster is full: {error}" if is_full else str(error))
        self._stopped[self._mirror.name] = text
        self._pause_s = min(MAX_RETRY_S if is_full else MAX_RECONNECT_S, 2 * self._pause_s)
        self._served, self._round_at = failed.requests.last, time.monotonic() + self._pause_s
        copy = self._open()
        if self._source and not isinstance(error, errors.Unreachable):
            tell_source(self._source, copy, self._site.clock.now_ms(), "full" if is_full else "stopped")
        if not copy.progress.error:
            log.warning("the mirror %s has stopped: %s", self._mirror.name, text)
        copy.note(error=text, served=self._served, received_bytes=failed.progress.received_bytes)
        copy.commit()
