"""Handles DU. What a folder alone holds depends on all other content, so one count serves all folders.

A count runs only on request. If it is quick, the request waits for it, and otherwise gets the last one with its age.
"""

import contextlib
import itertools
import logging
import math
import os
import shutil
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from operator import methodcaller
from typing import NamedTuple

from p2pfs import errors, green
from p2pfs.buckets.names import SCHEME
from p2pfs.buckets.rows import OBJECT, VERSION, object_of
from p2pfs.catalog import pin_versions
from p2pfs.catalog.pins import Pin
from p2pfs.disks.local_store import LocalStore
from p2pfs.du import verbs
from p2pfs.du.table import Sums, UsageTable
from p2pfs.du.verbs import DiskUsage, DuRequest, DuResponse, Space
from p2pfs.formats.ipld import dag
from p2pfs.formats.ipld.branch import BlockLoader
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.ipld.multihash import Multihash
from p2pfs.formats.version_refs import PIN_SCHEME
from p2pfs.ledger.raft_node import RaftNode
from p2pfs.ledger.rows import MAX_SEQ
from p2pfs.net.handler_session import Session, handles
from p2pfs.protocol.rights import Right
from p2pfs.protocol.verbs import MAX_SMALL
from p2pfs.repair.gc_roots import GcRoots, Position, rows_as_pins
from p2pfs.worker import Worker

log = logging.getLogger(__name__)

WAIT_S = 5.0
"""How long a request waits for a count. One that takes longer rests for half of its time from then on."""
REST_FACTOR = 10
"""A slow count is repeated unasked only after so many times its duration."""
BATCH = 2000
TEMPORARY_SHARE = 1 / 8
"""How much of the free space in SQLite's temporary directory the table may take. Sorting takes a few times more."""
_OBJECTS, _MIRRORED = b"\1", b"\2"
"""The first bytes of the names that are not those of pins, which have no control characters."""
_TITLES = {b"": "(no name)", _MIRRORED: "(kept by mirrors)"}


class _Version(NamedTuple):
    name: bytes
    size: int
    """0 unless it is the newest."""
    root: Pin


@dataclass
class _Count:
    table: UsageTable
    position: Position | None
    began: float
    """A Unix time."""
    versions: int = 0
    unreadable: int = 0
    rests_until: float = math.inf


class Census(Worker):
    """Keeps the last count, and runs one at a time."""

    def __init__(
        self, local: LocalStore, raft_node: RaftNode, load: BlockLoader, roots: GcRoots, replicas: Callable[[int], int]
    ) -> None:
        """`replicas` returns how many of so many wanted replicas the cluster can keep."""
        super().__init__("du")
        self._local, self._raft_node, self._load, self._roots = local, raft_node, load, roots
        self._replicas = replicas
        self._last: _Count | None = None
        self._running: _Count | None = None
        self._failure: errors.P2pfsError | None = None
        self._reading = green.Semaphore()
        """Keeps the last table open."""

    def stop(self) -> None:
        """See `Worker.stop`."""
        if self._running:
            self._running.table.interrupt()
        super().stop()
        if self._last:
            self._last.table.interrupt()
            with self._reading:
                self._last.table.close()

    @handles(verbs.DU, admits_limited=True)
    def disk_usage(self, session: Session, request: DuRequest) -> DuResponse:
        """Return the latest figures of a prefix. Fails with NOT_FOUND if it is empty in a current count."""
        request = request._replace(prefix=request.prefix.removeprefix(PIN_SCHEME))
        limit, prefix = session.limit, request.prefix
        sees_all = Right.READ in limit.rights
        if not (sees_all or limit.may_read(prefix.removesuffix("/"))):
            raise errors.Forbidden(f"give a folder that you may read: {', '.join(limit.readable)}")
        since = min(request.since or math.inf, time.time())
        self._await_count(since, request.recount)
        progress = min(1.0, self._running.versions / max(1, self._roots.count)) if self._running else None
        with self._reading:
            if (last := self._last) is None:
                return DuResponse(None, False, since, progress)
            usage = self._local.run(_usage, last, request)
        if usage is None:
            if last.began >= since:
                raise errors.NotFound(f"no name is {prefix!r} or lies in that folder; stat shows the size of a path")
            usage = DiskUsage(Space(prefix, 0, 0, 0), [], 0, last.began, last.unreadable)
        if not sees_all:
            total, *entries = (it._replace(frees=None) for it in (usage.total, *usage.entries))
            usage = usage._replace(total=total, entries=entries)
        return DuResponse(usage, last.began >= since, since, progress)

    def _await_count(self, since: float, is_wanted: bool) -> None:
        until = time.monotonic() + WAIT_S
        for _ in range(2):  # the first may have begun for an earlier request, and lack what this caller has stored
            if not self._has_count(since) and not len(self._group):
                self._begin_count(is_wanted)
            if self._has_count(since) or not self._group.join(max(0, until - time.monotonic())):
                return
            if self._failure:
                failure, self._failure = self._failure, None
                raise failure

    def _has_count(self, since: float) -> bool:
        return self._last is not None and self._last.began >= since

    def _begin_count(self, is_wanted: bool) -> None:
        """Unless nothing has changed, or a slow count has just ended."""
        now = time.time()
        with contextlib.suppress(errors.P2pfsError):  # pins can be counted without a leader
            self._roots.catch_up()
        last, position = self._last, self._roots.position
        if last and position and position == last.position and not last.unreadable:
            last.began = now
        elif not len(self._group) and (is_wanted or not last or time.monotonic() >= last.rests_until):
            self._group.spawn("count", self._count, position, now)

    def _count(self, position: Position | None, began: float) -> None:
        begin, self._failure = time.monotonic(), None
        try:
            self._running = count = _Count(self._local.run(_new_table), position, began)
            self._fill(count)
            self._local.run(count.table.sum_up)
            took_s = time.monotonic() - begin
            count.rests_until = time.monotonic() + (REST_FACTOR * took_s if took_s > WAIT_S else 0)
            with self._reading:
                self._last, self._running = count, self._last
        except errors.P2pfsError as error:
            self._failure = error
        finally:
            unused, self._running = self._running, None
            if unused:
                self._local.run(unused.table.close)

    def _fill(self, count: _Count) -> None:
        versions, uses = list[tuple[int, bytes, int]](), list[tuple[int, int, int]]()
        resumed, hurry_until = time.monotonic(), time.monotonic() + WAIT_S

        def flush() -> None:
            nonlocal resumed
            self._local.run(count.table.add, versions, uses)
            versions.clear()
            uses.clear()
            if (now := time.monotonic()) > hurry_until:
                green.sleep(now - resumed)
            resumed = time.monotonic()

        previous, branches, replicas = b"", set[Multihash | CID](), dict[int, int]()
        for count.versions, (name, size, root) in enumerate(self._versions()):
            if name != previous or len(branches) > dag.MAX_BLOCKS // 2:  # an older version adds only what differs
                previous, branches = name, set()
            if root.replicas not in replicas:
                replicas[root.replicas] = self._replicas(root.replicas)
            copies = replicas[root.replicas]
            of_stripes = root.coding.policy.overhead if root.coding and root.coding.map else copies
            versions.append((count.versions, name, size))
            blocks = dag.walk(self._load, root.cid, root.size, branches)
            for cid, is_branch, size in self._readable(count, blocks):
                space = size * (copies if is_branch or size <= MAX_SMALL else of_stripes)
                uses.append((count.versions, int.from_bytes(cid.multihash[-8:], signed=True), round(space)))
                if len(uses) >= BATCH:
                    flush()
            if len(versions) >= BATCH:
                flush()
        flush()

    @staticmethod
    def _readable(count: _Count, blocks: Iterator[dag.WalkedBlock]) -> Iterator[dag.WalkedBlock]:
        try:
            yield from blocks
        except errors.P2pfsError as error:
            log.debug("a version is counted in part: %s", error)
            count.unreadable += 1

    def _versions(self) -> Iterator[_Version]:
        yield from self._pins()
        after, replicas = 0, self._roots.sources.replicas
        while rows := self._raft_node.read_any(methodcaller("written", after, MAX_SEQ, BATCH)):
            after = rows[-1].seq
            for row in rows:
                kind, bucket, key, _ = row.row_key
                for root in rows_as_pins([row], replicas):
                    if ":" in kind:
                        yield _Version(_MIRRORED, 0, root)
                    else:  # the parts of an open upload count for their bucket
                        name = _OBJECTS + f"{bucket}/{key if kind in (OBJECT, VERSION) else ''}".encode()
                        yield _Version(name, object_of(row).length if kind == OBJECT else 0, root)

    def _pins(self) -> Iterator[_Version]:
        catalog = self._roots.replicated_catalog
        yield from (_Version(b"", it.size, it) for it in pin_versions.live(catalog, ""))
        previous = ""
        for pin in itertools.chain.from_iterable(pin_versions.in_folder(catalog, "")):
            yield _Version(pin.name.encode(), 0 if pin.name == previous else pin.size, pin)
            previous = pin.name


def _new_table() -> UsageTable:
    """SQLite takes the first of these directories that it may write to."""
    folders = os.environ.get("SQLITE_TMPDIR"), os.environ.get("TMPDIR"), "/var/tmp", "/tmp"  # noqa: S108
    if (folder := next((it for it in folders if it and os.access(it, os.W_OK | os.X_OK)), None)) is None:
        raise errors.NoSpace("the node has no temporary directory to count in; set its TMPDIR")
    return UsageTable(int(shutil.disk_usage(folder).free * TEMPORARY_SHARE))


def _usage(count: _Count, request: DuRequest) -> DiskUsage | None:
    """A prefix without a final slash means that name if it exists, and otherwise the folder."""
    prefix, table = request.prefix, count.table
    key = _OBJECTS + prefix.removeprefix(SCHEME).encode() if prefix.startswith(SCHEME) else prefix.encode()
    is_folder = prefix.endswith("/") or not prefix
    if not is_folder and (total := table.of_name(key)):
        return DiskUsage(_space(total), [], 0, count.began, count.unreadable)
    key += b"" if is_folder else b"/"
    if (total := table.of_folder(key)) is None:
        return None
    entries, number = table.entries(key, request.limit)
    whole = _space(total) if key else Space("", *total[1:])
    return DiskUsage(whole, [*map(_space, entries)], number - len(entries), count.began, count.unreadable)


def _space(sums: Sums) -> Space:
    name = SCHEME.encode() + sums.name[1:] if sums.name.startswith(_OBJECTS) else sums.name
    return Space(_TITLES.get(name) or name.decode(), *sums[1:])
