"""Checks the local ledger in the background, against its own checksums and against the replicas on other nodes."""

import contextlib
import logging
import math
import random
import time
from collections.abc import Callable, Iterable

from p2pfs import errors, green
from p2pfs.cluster.peer_client import PeerClient
from p2pfs.disks.age_clock import since_boot_s
from p2pfs.ledger.raft_node import RaftNode
from p2pfs.ledger.raft_transport import member_of
from p2pfs.ledger.storage.ledger_recovery import SMALL_BYTES
from p2pfs.ledger.storage.raft_storage import require_mounted
from p2pfs.ledger.storage.reader import LedgerReader
from p2pfs.ledger.verbs import LEDGERSTATE, LedgerState, StateQuery

log = logging.getLogger(__name__)


MAINTAIN_S = 1.0
VERIFY_S = 24 * 3600.0
SHRINK_S = 5.0
COMPARE_S = 15.0
QUERY_TIMEOUT_S = 2.0
WITNESSES = 3
"""The number of members that the leader asks, in each round, which leader they follow."""


class LedgerChecks:
    """Verifies the file daily, maintains its backup journal and disk reserve, and compares digests with voters."""

    def __init__(self, raft_node: RaftNode, allows_routine: Callable[[], bool]) -> None:
        self.journal_error = ""
        """The reason why the journal is not up to date, if any."""
        self._allows_routine = allows_routine
        """Whether the daily verification may run now. The journal that it rewrites is copied to the disks."""
        self._raft_node = raft_node
        self._thread = green.NativePool("ledger-checks", 1)
        self._lock = green.Semaphore(1)
        self._is_stopping = False
        self._verified_at = self._shrunk_at = time.monotonic()
        if raft_node.path.stat().st_size > SMALL_BYTES:  # small files are verified on open
            age_s = time.time() - raft_node.ledger.verified_at()
            self._verified_at -= age_s if age_s >= 0 else math.inf

    def start(self) -> None:
        """Start the periodic checks in the Raft node's greenlet group."""
        raft_node = self._raft_node
        raft_node.group.loop("maintain", self._maintain, wakes_on=[raft_node.changes, raft_node.cluster.changes])
        raft_node.group.loop("compare", self._compare, delay_s=COMPARE_S)

    def abort(self) -> None:
        """Abort long reads. Call it before stopping the greenlets that wait for them."""
        self._is_stopping = True

    def close(self) -> None:
        """Close the thread. Call it after those greenlets have stopped."""
        self._thread.close()

    def run[T](self, job: Callable[[], T]) -> T:
        """Run a long file operation in a thread that no request depends on."""
        return self._thread.run(job)

    # --- the file ------------------------------------------------------------------------------------

    def verify(self) -> None:
        """Verify the whole file and rewrite its journal. If it is damaged, starts a rebuild and raises Unready."""
        self._raft_node.run(self._raft_node.ledger.evictor.evict)
        self._read_from_disk(LedgerReader.verify)
        self._verified_at, self._raft_node.is_verification_due = time.monotonic(), False
        self._raft_node.run(self._raft_node.ledger.note_verified, time.time())
        self._rewrite_journal()

    def check_complete(self) -> None:
        """Raise Unready unless an index scan visits every row."""
        self._read_from_disk(LedgerReader.check_complete)

    def _read_from_disk[T](self, job: Callable[[LedgerReader], T]) -> T:
        """Run `job` on a new connection, because the page cache of an open one could hide damage on the disk."""
        def read() -> T:
            require_mounted(path.parent)
            if not path.exists():
                raise errors.Corrupt(f"{path} is missing")
            with contextlib.closing(LedgerReader(path)) as reader:
                reader.abort_when(lambda: self._is_stopping)
                return job(reader)

        path = self._raft_node.path
        return self._raft_node.guarded(lambda: self.run(read))

    def _maintain(self) -> green.Idle:
        raft_node, ledger = self._raft_node, self._raft_node.ledger
        if not raft_node.applied.voters or raft_node.cluster.has_disk_fault:
            return green.Idle(MAINTAIN_S)
        with contextlib.suppress(errors.Unready, errors.Interrupted):  # ledger being replaced, or node stopping
            raft_node.run(ledger.reserve.refill)
            raft_node.is_disk_full = raft_node.run(ledger.reserve.is_needed)
            if not raft_node.is_disk_full and self._shrunk_at + SHRINK_S < time.monotonic():
                self._shrink()
            is_routine_due = time.monotonic() > self._verified_at + VERIFY_S and self._allows_routine()
            if raft_node.is_verification_due or is_routine_due:
                self.verify()
            elif raft_node.run(lambda: ledger.journal.needs_rewrite):
                self._rewrite_journal()
        # Another program may fill the disk, or free it.
        return green.Idle(MAINTAIN_S, MAINTAIN_S if raft_node.is_disk_full or self.journal_error else SHRINK_S)

    def _shrink(self) -> None:
        ledger, self._shrunk_at = self._raft_node.ledger, time.monotonic()
        with contextlib.suppress(errors.NoSpace):
            self._raft_node.run(lambda: ledger.shrink(ledger.reserve.free_bytes()))

    def _rewrite_journal(self) -> None:
        with self._lock:
            raft_node, ledger, clearings = self._raft_node, self._raft_node.ledger, self._raft_node.ledger.clear_count
            if not raft_node.applied.voters or not raft_node.is_complete:
                return
            if raft_node.run(lambda: ledger.reserve.free_bytes() < 2 * ledger.path.stat().st_size):
                self.journal_error = "" if ledger.journal.is_open else "the disk has no free space for it"
                return
            draft = self._read_from_disk(ledger.journal.draft)
            with draft.file:
                if ledger is raft_node.ledger:
                    raft_node.run(ledger.install_journal, draft, clearings)
            self.journal_error = ""

    # --- the other replicas --------------------------------------------------------------------------

    def _compare(self) -> float:
        self.compare_digests()
        self._detect_rival_leaders()
        return COMPARE_S

    def compare_digests(self) -> None:
        """Refetch the ledger if it differs from the majority of voters or, without a majority, from the leader."""
        raft_node, raft, applied = self._raft_node, self._raft_node.raft, self._raft_node.applied
        mine = raft_node.digest_at(applied.seq)
        if mine is None or not raft.leader:
            return
        voters = raft.voters
        responses = self.query_all(map(member_of, voters), StateQuery(seq=applied.seq))
        digests = {
            voter: response.digest for voter in voters if (response := responses.get(member_of(voter)))
            and response.voter == voter and response.digest is not None
        } | ({raft.id: mine} if raft.id in voters else {})
        values = list(digests.values())
        agreed = next((it for it in values if 2 * values.count(it) > len(voters)), digests.get(raft.leader, mine))
        if agreed != mine and raft is raft_node.raft:
            log.error("this node's ledger differs from that of the other nodes after change %d", applied.seq)
            raft_node.refetch()

    def _detect_rival_leaders(self) -> None:
        """Detect a second leader: after a restore, two disjoint groups of voters may never exchange a Raft message."""
        raft_node, raft = self._raft_node, self._raft_node.raft
        if raft.read_index(since_boot_s()) is None:
            return
        members = [peer.member.id for peer in raft_node.cluster.live_peers()]
        responses = self.query_all(random.sample(members, min(len(members), WITNESSES)), StateQuery())
        leaders = {member_of(response.leader) for response in responses.values()}
        for response in self.query_all(leaders, StateQuery()).values():
            if response.level is not None:
                raft_node.enqueue(raft.compare_history(since_boot_s(), response.level))

    def query_all(
        self, members: Iterable[str], request: StateQuery, timeout_s: float = QUERY_TIMEOUT_S
    ) -> dict[str, LedgerState]:
        """Ask those of the members that are alive. Returns the timely responses by member."""
        cluster = self._raft_node.cluster
        live = {peer.member.id for peer in cluster.live_peers()}.intersection(members)
        return cluster.ask_peers(lambda peer: query_raft(peer, request, timeout_s), timeout_s, live).results


def query_raft(peer: PeerClient, request: StateQuery, timeout_s: float) -> LedgerState:
    """Ask a peer for the state of its ledger. Raises P2pfsError."""
    pool = "probe" if timeout_s <= QUERY_TIMEOUT_S else "bulk"  # a long wait must not hold up the failure detector
    return peer.call(pool, lambda it: it.call(LEDGERSTATE, request, first_byte_s=2 * timeout_s), 2 * timeout_s)
