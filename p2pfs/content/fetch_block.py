"""Fetches a verified block from the local disk, from its owners, or from any other member that has it."""

import collections
import contextlib
import logging
from collections.abc import Callable, Mapping, Sequence, Set
from typing import NamedTuple, Protocol

from p2pfs import errors, green, metrics
from p2pfs.cluster.cluster_view import Cluster
from p2pfs.cluster.peer_client import PeerClient
from p2pfs.content.hedged_read import SEARCH_FANOUT, HedgedRead, Suspect
from p2pfs.disks.buffers import BufferPool
from p2pfs.disks.local_store import LocalStore
from p2pfs.formats.ipld import multihash
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.stripes.stripe import Stripe
from p2pfs.protocol import wire

log = logging.getLogger(__name__)

CACHE_BYTES = 4 * 1024 * 1024
"""Size of the in-memory branch cache, enough for the branches of a few tens of GiB of files."""
BRANCH_BUFFERS = 4
MAX_UNSPREAD_BLOCKS = 32
"""Up to this many small blocks, as few owners as possible are asked, to save messages. Larger batches are spread."""


class FromParity(NamedTuple):
    """A leaf that follows from the other leaves of its stripe and a parity block on this node, by their positions."""

    stripe: Stripe
    leaf: int
    parity: int


Holder = str | Stripe | FromParity
"""A member, the stripe that has the pieces of a cut leaf, or a way to spare a member's request."""


class StripeSource(Protocol):
    """Reads the blocks of erasure-coded content (`content/stripes/reader.py`)."""

    def read(self, block: multihash.Multihash, view: memoryview) -> int | None:
        """Read a block from its member, or rebuild it. Returns None if it is in no known stripe. Raises NotFound."""

    def holders(self, blocks: Sequence[multihash.Multihash]) -> dict[multihash.Multihash, Holder]:
        """Return who should have each block that is in a stripe and not on this node, in one job."""

    def read_from(self, member: str, slots: Sequence[tuple[CID, memoryview]]) -> list[int]:
        """Read a run from a member that `holders` has named. Returns each length, or 0 for a block that is left out."""

    def join(self, leaves: Sequence[tuple[Stripe, memoryview]]) -> list[int]:
        """Like `read_from`, for cut leaves."""

    def rebuild_into(
        self, source: FromParity, leaves: Mapping[multihash.Multihash, memoryview], view: memoryview
    ) -> int:
        """Compute a leaf, unverified, and return its length, or 0 if a block is missing. It blocks."""

    def learn_cuts(self, leaf: multihash.Multihash) -> bool:
        """Ask the members whether a leaf is cut, since its map may not have reached this node yet."""

    def await_stripe(self, block: multihash.Multihash) -> None:
        """Wait a limited time until it is known whether the block is in a stripe. Raises Unready."""


class Fetcher:
    """Reads blocks from the local disk or from peers.

    Branches have their own buffers, because a reader needs them while it already holds buffers for leaves.
    """

    def __init__(self, local: LocalStore, cluster: Cluster, buffers: BufferPool, replicas: Callable[[], int]) -> None:
        self._replicas = replicas
        self._local = local
        self._cluster = cluster
        self._buffers = buffers
        self._group = green.Group("fetch")
        self._branch_buffers = BufferPool("branch", BRANCH_BUFFERS * wire.MAX_BLOCK)
        self._branches: collections.OrderedDict[bytes, bytes] = collections.OrderedDict()
        self._cached_bytes = 0
        self.stripes: StripeSource | None = None

    def block(self, cid: CID, view: memoryview, suspect: Suspect | None = None) -> int:
        """Read a block into a 2 MiB buffer and return its length.

        Raises NotFound (no member has it), Unavailable (an absent member or disk may), Corrupt (all replicas are
        damaged), DeadlinePassed, Unready.
        """
        if cid.is_identity:
            data = multihash.digest_of(cid.multihash)
            view[: len(data)] = data
            return len(data)
        try:
            return self._local.read(cid.multihash, view)
        except errors.NotFound:
            return self._from_peers(cid, view, local_corrupt=False, suspect=suspect)
        except errors.Corrupt as error:
            log.warning("%s", error)
            length = self._from_peers(cid, view, local_corrupt=True)
            self._store_locally(cid, view[:length])
            return length

    def retry(self, cid: CID, view: memoryview, suspect: Suspect | FromParity | None) -> int:
        """Like `block`, after a run had no luck with a source, whose fault is found out on the way."""
        if not isinstance(suspect, FromParity):
            return self.block(cid, view, suspect)
        with contextlib.suppress(errors.P2pfsError):
            self._local.read(suspect.stripe.blocks[suspect.parity], view)
        return self.block(cid, view)

    def remote_block(self, cid: CID, view: memoryview) -> int:
        """Like `block`, but skips the local disk. `view` needs only as many bytes as the block has."""
        return self._from_peers(cid, view, local_corrupt=False)

    def owners(self, cid: CID) -> list[PeerClient]:
        """Return the other members that should have a replica of a block."""
        return self._cluster.owner_peers(cid.shard, self._replicas())

    def branch(self, cid: CID, keep: bool = True) -> bytes:
        """Return a branch from the cache, or read it like `block`. With `keep`, it is cached and stored locally."""
        cached = self._branches.get(cid.multihash)
        if cached is not None:
            self._branches.move_to_end(cid.multihash)
            return cached
        with self._branch_buffers.buffer() as view:
            if cid.is_identity or not keep:
                return bytes(view[: self.block(cid, view)])
            try:
                data = bytes(view[: self._local.read(cid.multihash, view)])
            except (errors.NotFound, errors.Corrupt) as error:
                length = self._from_peers(cid, view, local_corrupt=isinstance(error, errors.Corrupt))
                self._store_locally(cid, view[:length])
                data = bytes(view[:length])
        self._cache_branch(cid.multihash, data)
        return data

    def _cache_branch(self, block: bytes, data: bytes) -> None:
        if block in self._branches:
            return
        self._branches[block] = data
        self._cached_bytes += len(data)
        while self._cached_bytes > CACHE_BYTES:
            _, old = self._branches.popitem(last=False)
            self._cached_bytes -= len(old)

    def _store_locally(self, cid: CID, data: memoryview) -> None:
        if self._local.store.needs_recount:
            return  # do not make a reader wait for the recount; the audit creates this replica
        try:
            self._local.put(cid.multihash, data, is_verified=True)
        except errors.NoSpace as error:
            log.info("a fetched block was not stored locally: %s", error)

    def _from_peers(self, cid: CID, view: memoryview, local_corrupt: bool, suspect: Suspect | None = None) -> int:
        stripes = self.stripes if cid.is_leaf else None
        stripe_error: errors.NotFound | None = None
        try:
            if stripes and (length := stripes.read(cid.multihash, view)) is not None:
                return length
        except errors.NotFound as error:
            stripe_error = error
        try:
            read = HedgedRead(self._local, self._cluster, self._buffers, self._replicas(), cid, suspect)
            return read.run(self._group, view, local_corrupt)
        except (errors.NotFound, errors.Unavailable, errors.Corrupt) as error:
            if stripes is None:
                raise
            if not stripes.learn_cuts(cid.multihash):
                if stripe_error is not None:
                    raise type(error)(f"{error}; {stripe_error}") from None
                stripes.await_stripe(cid.multihash)
            try:
                length = stripes.read(cid.multihash, view)
            except errors.NotFound as last:
                raise type(error)(f"{error}; {last}") from None
            if length is None:
                raise
            return length

    def small_blocks(self, replicas: Mapping[CID, int], timeout_s: float) -> dict[CID, bytes]:
        """Ask one owner for each block, among as many as it has replicas. Return those that arrive intact in time."""
        def cost(peer: PeerClient) -> tuple[bool, float]:
            requested = len(queries[peer])
            return len(replicas) <= MAX_UNSPREAD_BLOCKS and not requested, peer.cost * (1 + requested)

        def query(peer: PeerClient) -> None:
            results.update(self._small_blocks_of(peer, queries[peer], timeout_s))

        queries: dict[PeerClient, list[CID]] = collections.defaultdict(list)
        results: dict[CID, bytes] = {}
        for cid, count in replicas.items():
            if candidates := [peer for peer in self._cluster.owner_peers(cid.shard, count) if not peer.is_avoided]:
                queries[min(candidates, key=cost)].append(cid)
        green.wait([self._group.spawn(f"gets-{it.member.name}", query, it) for it in queries if queries[it]])
        return results

    def _small_blocks_of(self, peer: PeerClient, cids: list[CID], timeout_s: float) -> dict[CID, bytes]:
        try:
            with green.deadline(timeout_s, f"small blocks of {peer.member.name}"):
                contents = peer.get_blocks("small", cids)
        except errors.DeadlinePassed:
            peer.avoid(f"did not send small blocks in time ({timeout_s} s)")
            return {}
        except errors.P2pfsError as error:
            log.info("no small blocks from %s: %s", peer.member.name, error)
            return {}
        # Without content, a block was left out, unless it is the empty one.
        blocks = {cid: it for cid, it in zip(cids, contents, strict=True) if it or multihash.matches(cid.multihash, it)}
        is_small = sum(map(len, blocks.values())) <= wire.MAX_SMALL  # hashing this is faster than starting a job
        verified = _verified(blocks) if is_small else self._local.run(_verified, blocks)
        if len(verified) < len(blocks):
            metrics.BLOCKS_CORRUPT.inc()
            peer.penalize("sent wrong bytes for a small block")
        return verified

    def holders(
        self, cids: list[CID], mode: str = "check", among: Set[str] | None = None
    ) -> tuple[list[set[str]], dict[str, errors.P2pfsError]]:
        """Return the ids of the members that have each of up to HAVE_BATCH blocks, and the errors of those that failed.

        With `mode` "renew", the lease of every replica is renewed. With "index", no file is looked for. Only the
        peers `among` these are asked.
        """
        holder_sets: list[set[str]] = [set() for _ in cids]
        failures: dict[str, errors.P2pfsError] = {}

        def record(id: str, flags: list[bool]) -> None:
            for holders, flag in zip(holder_sets, flags, strict=True):
                if flag:
                    holders.add(id)

        def query(peer: PeerClient) -> None:
            try:
                record(peer.member.id, peer.have(mode, cids))
            except errors.P2pfsError as error:
                failures[peer.member.id] = error

        local, blocks = self._local, [cid.multihash for cid in cids]
        if mode == "index":
            listed = local.run(local.indexed, blocks)
            record(self._cluster.id, [it in listed for it in blocks])
        else:
            record(self._cluster.id, local.have(blocks, mode == "renew"))
        peers = [it for it in self._cluster.live_peers() if among is None or it.member.id in among]
        for start in range(0, len(peers), SEARCH_FANOUT):
            wave = [
                self._group.spawn(f"have-{peer.member.name}", query, peer) for peer in peers[start:][:SEARCH_FANOUT]
            ]
            green.wait(wave)
        return holder_sets, failures

    def close(self) -> None:
        """Cancel all running requests."""
        self._group.close()


def _verified(blocks: dict[CID, memoryview]) -> dict[CID, bytes]:
    """Return the blocks that match their hashes."""
    return {cid: bytes(data) for cid, data in blocks.items() if multihash.matches(cid.multihash, data)}
