"""Writes a block to the nodes that own it, falling back to the next-ranked nodes if an owner fails."""

import collections
import functools
import itertools
import logging
import time
import weakref
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import NamedTuple

from p2pfs import errors, green
from p2pfs.cluster.cluster_view import Cluster
from p2pfs.cluster.peer_client import PeerClient
from p2pfs.content.block_leases import LeaseRenewal, Uncommitted
from p2pfs.content.concurrent_uploads import ConcurrentUploads
from p2pfs.content.have_queries import query_have
from p2pfs.disks.age_clock import since_boot_s
from p2pfs.disks.blocks.io_jobs import IngestedLeaf
from p2pfs.disks.blocks.store_interface import PutResult
from p2pfs.disks.buffers import SMALL
from p2pfs.disks.local_store import LocalStore
from p2pfs.formats.ipld import multihash
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.ipld.multihash import Multihash
from p2pfs.protocol.block_verbs import DISCARD, MAX_TOKENS, Tokens

log = logging.getLogger(__name__)

GRACE_S = 1.0
"""After the quorum is durable, a further write gets this long, or GRACE_FACTOR its node's usual latency if longer."""
GRACE_FACTOR = 8
HEDGE_AFTER_S = 3.0
"""Before the quorum is reached, a write that takes longer than this is hedged to the next-ranked node."""
MAX_WAIT_S = 60.0
MAX_HAVE_MISSES = 8
"""After a member was missing this many consecutive blocks of a store, further blocks are sent without asking first."""


class Replicas(NamedTuple):
    """The durable replicas of a block after a write."""

    holders: tuple[str, ...]
    """The ids of the nodes that hold it, at least as many as the quorum."""
    is_new: bool
    """Whether any of them did not have the block before."""


OnWrite = Callable[[CID, str, int], None]
"""Called with a block, a node id and an age token as soon as a replica is written, even if the write later fails."""


class DedupPredictor:
    """Makes a store ask a member before sending a block only if it had a recent one (docs/internals/COPIES.md).

    New data avoids the extra round trip, and data that is stored again is not sent at all.
    """

    def __init__(self) -> None:
        self._misses: collections.Counter[str] = collections.Counter()

    def should_query(self, id: str) -> bool:
        """Return whether the member may have the next block, so that it is worth asking first."""
        return self._misses[id] < MAX_HAVE_MISSES

    def record(self, id: str, had: bool) -> None:
        """Record whether the member already had a block of this store."""
        self._misses[id] = 0 if had else self._misses[id] + 1


class _BlockResult:
    """The result so far of replicating one block."""

    def __init__(self, cid: CID, on_write: OnWrite) -> None:
        self.cid = cid
        self.holders: list[str] = []
        self.failures: dict[str, errors.P2pfsError] = {}
        self.is_new = False
        self._on_write = on_write

    def record(self, id: str, token: int | None) -> None:
        """Record a durable replica on this node id. A token means that the replica is new."""
        self.holders.append(id)
        if token is not None:
            self.is_new = True
            self._on_write(self.cid, id, token)


@dataclass
class _Put:
    """A write in flight to one node."""

    started: float
    greenlet: green.Greenlet
    is_slow: bool = False
    """Whether the write is overdue. It is no longer relied on, but still counts if it succeeds."""


class _QuorumWrite:
    """Writes one block in parallel to as many nodes as replicas are missing, replacing nodes that fail or hang.

    A hung node delays the block by `HEDGE_AFTER_S`, or by `GRACE_S` if the quorum does not need it, and is then
    avoided. An avoided node is used only as a last resort, so a store pays that delay once and not for every block.
    """

    def __init__(
        self, cluster: Cluster, group: green.Group, outcome: _BlockResult, put_at: Callable[[str], int | None],
        replicas: int, quorum: int,
    ) -> None:
        self._cluster = cluster
        self._group = group
        self._outcome = outcome
        self._put_at = put_at
        self._replicas = replicas
        self._quorum = quorum
        done = {*outcome.holders, *outcome.failures}
        self._ranks = [id for id in cluster.preferred_ranks(outcome.cid.shard) if id not in done]
        self._running: dict[str, _Put] = {}
        self._changed = green.Event()
        self._quorum_at = 0.0
        """When the quorum was reached, or 0 if it has not been."""

    def run(self) -> None:
        """Write until there are `replicas` replicas, or no node is left to try or to wait for."""
        holders = self._outcome.holders
        try:
            while len(holders) < self._replicas:
                if not self._quorum_at and len(holders) >= self._quorum:
                    self._quorum_at = time.monotonic()
                while (id := self._next()) is not None:
                    self._start(id)
                if not self._running:
                    return
                nearest = min(self._deadline(id, put) for id, put in self._running.items())
                self._changed.wait(min(MAX_WAIT_S, max(0.0, nearest - time.monotonic())))
                self._changed.clear()
                self._handle_overdue()
        finally:
            # No greenlet may still read the buffer after this method returns or raises.
            if self._running:
                green.kill_all([put.greenlet for put in self._running.values()])

    @property
    def has_candidate(self) -> bool:
        """Whether another node should be tried now."""
        return self._next() is not None

    def _next(self) -> str | None:
        """Return the next node to try, if any. Beyond the quorum, avoided nodes are left to the audit."""
        projected = len(self._outcome.holders) + sum(not put.is_slow for put in self._running.values())
        if projected >= self._replicas:
            return None
        for id in self._ranks:
            if not self._cluster.is_avoided(id):
                return id
        return self._ranks[0] if self._ranks and projected < self._quorum else None

    def _start(self, id: str) -> None:
        self._ranks.remove(id)
        self._running[id] = _Put(time.monotonic(), self._group.spawn("put", self._put, id))

    def _put(self, id: str) -> None:
        try:
            self._outcome.record(id, self._put_at(id))
        except errors.P2pfsError as error:
            self._outcome.failures[id] = error
        finally:
            self._running.pop(id, None)
            self._changed.set()

    def _deadline(self, id: str, put: _Put) -> float:
        """Return when the write becomes overdue, on the monotonic clock."""
        if id == self._cluster.id:
            return float("inf")  # a native job cannot be cancelled, and holds the buffer until it is done
        if self._quorum_at:
            latency_s = self._cluster.peer(id).mean_transfer_s
            return max(put.started, self._quorum_at) + max(GRACE_S, GRACE_FACTOR * latency_s)
        return float("inf") if put.is_slow else put.started + HEDGE_AFTER_S

    def _handle_overdue(self) -> None:
        """Handle overdue writes: cancel them if the quorum is reached, and otherwise allow a hedge alongside them."""
        now = time.monotonic()
        for id, put in list(self._running.items()):
            if id not in self._running or now < self._deadline(id, put):
                continue  # finished in the meantime, or not overdue
            error = errors.DeadlinePassed(f"did not take a block within {now - put.started:.1f} s")
            if self._quorum_at:
                put.greenlet.kill()
                self._running.pop(id, None)
                self._outcome.failures[id] = error
            put.is_slow = True
            self._cluster.peer(id).avoid(str(error))


class Replicator:
    """Replicates blocks. Each write aims for `replicas` replicas, and fails with fewer than `quorum`."""

    def __init__(
        self, local: LocalStore, cluster: Cluster, temp_dir: Path | None = None, uncommitted: Uncommitted | None = None
    ) -> None:
        """`temp_dir` is a directory for data that does not fit in memory."""
        self._local = local
        self._cluster = cluster
        self._group = green.Group("replicate")
        self._temp_dir = temp_dir
        self._renewals: weakref.WeakSet[LeaseRenewal] = weakref.WeakSet()
        self.uncommitted = uncommitted or Uncommitted()
        self.concurrent_uploads = ConcurrentUploads()

    def ownership_test(self, replicas: int) -> Callable[[Multihash], bool]:
        """Return a predicate for whether this node should hold a block. Native threads may call it."""
        cluster = self._cluster
        return lambda block: cluster.id in cluster.ranks(multihash.shard_of(block))[:replicas]

    def disk_copies(self, replicas: int) -> int:
        """Return on how many disks a single machine keeps such content, or 0 for the node's share of the default."""
        return replicas if self._cluster.size == 1 and not self._cluster.is_draining else 0

    def put(
        self, cid: CID, data: memoryview, replicas: int, quorum: int, on_write: OnWrite,
        hashed: IngestedLeaf | None = None, predictor: DedupPredictor | None = None, spared: Iterable[str] = (),
    ) -> Replicas:
        """Store a block durably on `replicas` nodes in rank order, replacing nodes that fail or hang with the next.

        Once `quorum` replicas exist, the rest get only a short grace period (docs/internals/COPIES.md). `hashed` is the
        result of an earlier local write, and `predictor` is the store's history with each member. Raises TooFewNodes,
        or NoSpace if a node failed for lack of space. The `spared` members count as full.
        """
        me = self._cluster.id
        outcome = _BlockResult(cid, on_write)
        outcome.failures.update((id, errors.NoSpace("it keeps its last space for clients")) for id in spared)
        if hashed is not None and hashed.is_local:
            outcome.record(me, hashed.token)
        elif hashed is not None and hashed.error is not None:
            outcome.failures[me] = hashed.error
        if len(outcome.holders) < replicas:
            predictor = predictor or DedupPredictor()
            _QuorumWrite(
                self._cluster, self._group, outcome, lambda id: self._put_at(id, cid, data, predictor), replicas, quorum
            ).run()
        if not self._is_durable(outcome, quorum):
            raise self._quorum_error(quorum, outcome)
        return Replicas(tuple(outcome.holders), outcome.is_new)

    def put_small(
        self, blocks: Sequence[tuple[CID, memoryview]], replicas: int, quorum: int,
        on_write: OnWrite | None = None, predictor: DedupPredictor | None = None, copies: int = 0,
    ) -> list[Replicas | errors.P2pfsError]:
        """Like `put` or `put_everywhere`, for blocks that fit in one request together. Returns the outcome of each.

        With `predictor`, members may first be asked which blocks they are missing. Without `on_write`, this method
        itself rolls back a block that fails for lack of space. `copies` is for `LocalStore.put_many`.
        """
        written: dict[str, list[tuple[CID, int]]] = collections.defaultdict(list)
        record_write = on_write or (lambda cid, id, token: written[id].append((cid, token)))
        outcomes = [_BlockResult(cid, record_write) for cid, _ in blocks]
        targets = [replicas if cid.is_leaf else self._cluster.size for cid, _ in blocks]
        self._run_parallel([
            partial(self._put_batch, id, [blocks[it] for it in own], [outcomes[it] for it in own], predictor, copies)
            for id, own in self._assign_blocks(blocks, targets, quorum).items()
        ])
        retries = [
            _QuorumWrite(self._cluster, self._group, outcome, partial(self._put_retry, cid, data), target, quorum)
            for (cid, data), outcome, target in zip(blocks, outcomes, targets, strict=True)
            if len(outcome.holders) < target
        ]
        self._run_parallel([write.run for write in retries if write.has_candidate])
        results = [
            Replicas(tuple(it.holders), it.is_new) if self._is_durable(it, quorum) else self._quorum_error(quorum, it)
            for it in outcomes
        ]
        full = {it.cid for it, result in zip(outcomes, results, strict=True) if isinstance(result, errors.NoSpace)}
        if full:
            self.roll_back({id: [row for row in rows if row[0] in full] for id, rows in written.items()})
        return results

    def _is_durable(self, outcome: _BlockResult, quorum: int) -> bool:
        """Part-time members alone are enough only on their side of a partition, and not when the others are full."""
        if len(outcome.holders) < quorum:
            return False
        if not outcome.failures:
            return True
        essential = {it.id for it in self._cluster.essential_members()}
        return not essential.isdisjoint(outcome.holders) or essential.isdisjoint(outcome.failures)

    def _assign_blocks(
        self, blocks: Sequence[tuple[CID, memoryview]], targets: Sequence[int], quorum: int
    ) -> dict[str, list[int]]:
        """Return the indexes of the blocks for each member. Beyond the quorum, skip avoided members: see
        `_QuorumWrite`.
        """
        candidates = functools.cache(self._cluster.preferred_ranks)
        is_avoided = functools.cache(self._cluster.is_avoided)
        assigned: dict[str, list[int]] = collections.defaultdict(list)
        for number, ((cid, _), target) in enumerate(zip(blocks, targets, strict=True)):
            for rank, id in enumerate(candidates(cid.shard)[:target]):
                if rank < quorum or not is_avoided(id):
                    assigned[id].append(number)
        return assigned

    def _run_parallel(self, parts: list[Callable[[], None]]) -> None:
        if not parts:
            return
        running = [self._group.spawn("put-small", part) for part in parts]
        try:
            green.wait(running)
        finally:
            green.kill_all(running)

    def _put_batch(
        self, id: str, blocks: list[tuple[CID, memoryview]], outcomes: list[_BlockResult],
        predictor: DedupPredictor | None, copies: int,
    ) -> None:
        """Write one member's blocks. If it hangs it is avoided: they go elsewhere, or to it again as a last resort."""
        results: Sequence[PutResult]
        try:
            if id == self._cluster.id:
                results = self._local.put_many([(cid.multihash, data) for cid, data in blocks], True, copies)
            else:
                results = self._send_batch(self._cluster.peer(id), blocks, predictor)
        except errors.DeadlinePassed:
            return
        except errors.P2pfsError as error:
            results = [error] * len(blocks)
        for outcome, result in zip(outcomes, results, strict=True):
            if isinstance(result, errors.P2pfsError):
                outcome.failures[id] = result
                continue
            outcome.record(id, result)
            if predictor is not None:
                predictor.record(id, had=result is None)

    @staticmethod
    def _send_batch(
        peer: PeerClient, blocks: list[tuple[CID, memoryview]], predictor: DedupPredictor | None
    ) -> Sequence[PutResult]:
        asks_first = predictor is not None and predictor.should_query(peer.member.id)
        timeout_s = max(HEDGE_AFTER_S, GRACE_FACTOR * peer.mean_transfer_s)
        try:
            with green.deadline(timeout_s, "small blocks"):
                return peer.put_missing(blocks) if asks_first else peer.put_replicas(blocks)
        except errors.DeadlinePassed:
            peer.avoid(f"did not take {len(blocks)} small blocks within {timeout_s:.1f} s")
            raise

    def _put_retry(self, cid: CID, data: memoryview, id: str) -> int | None:
        return self._put_at(id, cid, data, DedupPredictor())

    def put_everywhere(
        self, cid: CID, data: memoryview, quorum: int, on_write: OnWrite, predictor: DedupPredictor | None = None,
        hashed: IngestedLeaf | None = None,
    ) -> Replicas:
        """Store a branch on every live member, so that each can walk every root locally."""
        if hashed is None and [*self._cluster.ranks(cid.shard)] == [self._cluster.id]:
            hashed = self._put_local(cid, data)
        return self.put(cid, data, self._cluster.size, quorum, on_write, hashed, predictor)

    def _put_local(self, cid: CID, data: memoryview) -> IngestedLeaf:
        """Write to the local disk without spawning a greenlet, when there is no other node."""
        try:
            return IngestedLeaf(cid.multihash, True, self._local.put(cid.multihash, data, is_verified=True), None)
        except errors.NoSpace as error:
            return IngestedLeaf(cid.multihash, False, None, error)

    def _put_at(self, id: str, cid: CID, data: memoryview, predictor: DedupPredictor) -> int | None:
        if id == self._cluster.id:
            return self._local.put(cid.multihash, data, is_verified=True)
        peer = self._cluster.peer(id)
        if len(data) <= SMALL:
            return peer.put_small(cid, bytes(data))
        is_present = predictor.should_query(id) and peer.renew_if_present(cid)
        token = None if is_present else peer.put_replicas([(cid, data)])[0]
        if isinstance(token, errors.P2pfsError):
            raise token
        predictor.record(id, had=token is None)
        return token

    def renewal(
        self, replicas: int, interval_s: Callable[[], float], fail: Callable[[str, BaseException], None],
        on_round: Callable[[], object] = bool, in_background: bool = True,
    ) -> LeaseRenewal:
        """Return a `LeaseRenewal` that protects a store's blocks, and makes it count as running until it is closed."""
        renewal = LeaseRenewal(
            self._local, self._cluster, replicas, interval_s, fail, self._temp_dir, on_round, in_background
        )
        self._renewals.add(renewal)
        return renewal

    def oldest_store_s(self) -> float:
        """Return for how long this node's oldest store has been running, up to its commit, or 0."""
        return self._age_s(it.started for it in self._renewals if not it.is_closed)

    def relied_s(self) -> float:
        """Like `oldest_store_s`, but a store counts only from the last time that it renewed all its copies."""
        return self._age_s(it.relied_since for it in self._renewals if not it.is_closed)

    def _age_s(self, starts: Iterable[float]) -> float:
        now = since_boot_s()
        return now - min(now, self.uncommitted.oldest_start(), *starts)

    def held(self, cids: Sequence[CID], replicas: int) -> set[Multihash]:
        """Return the blocks that at least one of their owners has. This is for dry runs, so no lease is renewed."""
        queries: dict[str, list[Multihash]] = collections.defaultdict(list)
        for cid in cids:
            for id in self._cluster.ranks(cid.shard)[:replicas]:
                queries[id].append(cid.multihash)
        own = queries.pop(self._cluster.id, [])
        held = set(itertools.compress(own, self._local.have(own)))
        responses = query_have(self._cluster, "check", queries)
        for id, error in responses.failures.items():
            log.info("dry run: %s: %s", self._cluster.name_of(id), error)
        return held.union(*responses.results.values())

    def roll_back(self, written: dict[str, list[tuple[CID, int]]]) -> None:
        """Remove the blocks that a failed store wrote, unless they were renewed since. This is best effort."""
        for id, blocks in written.items():
            try:
                if id == self._cluster.id:
                    self._local.discard([(cid.multihash, token) for cid, token in blocks])
                else:
                    self._roll_back_at(self._cluster.peer(id), blocks)
            except errors.P2pfsError as error:
                log.warning("cannot roll back %d blocks at %s: %s", len(blocks), self._cluster.name_of(id), error)

    @staticmethod
    def _roll_back_at(peer: PeerClient, blocks: list[tuple[CID, int]]) -> None:
        for start in range(0, len(blocks), MAX_TOKENS):
            tokens = Tokens(blocks[start : start + MAX_TOKENS])
            peer.call("bulk", lambda it: it.call(DISCARD, tokens))  # noqa: B023  called now

    def _quorum_error(self, quorum: int, outcome: _BlockResult) -> errors.P2pfsError:
        cid, holders, failures = outcome.cid, outcome.holders, outcome.failures
        cluster = self._cluster
        absent = {"dead": [member.id for member in cluster.dead_members()], "unreachable": list(cluster.unreached)}
        reasons = "; ".join([
            *(f"{cluster.name_of(id)}: {error}" for id, error in failures.items()),
            *(f"{state}: {cluster.names(ids)}" for state, ids in absent.items() if ids),
        ])
        is_full = any(isinstance(error, errors.NoSpace) for error in failures.values())
        if len(holders) >= quorum:
            return (errors.NoSpace if is_full else errors.TooFewNodes)(f"no always-on node took {cid} ({reasons})")
        if is_full:
            return errors.NoSpace(f"{len(holders)} of the {quorum} nodes needed have free space for {cid} ({reasons})")
        return errors.TooFewNodes(
            f"{len(holders)} of the {quorum} nodes needed took {cid} ({reasons}); bring nodes back, "
            "or lower the requirement with --replicas or [cluster] write_quorum"
        )
