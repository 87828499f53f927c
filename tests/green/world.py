"""A test node made of real components, with an in-memory block store and scripted peers."""

import random
import ssl
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

from p2pfs import errors, green, metrics
from p2pfs.catalog.tail_writer import TailWriter
from p2pfs.cluster.cluster_view import Cluster
from p2pfs.cluster.peer_client import Caller, Outgoing, PeerClient
from p2pfs.cluster.peer_registry import Peers
from p2pfs.cluster.swim.member import Member
from p2pfs.cluster.swim.membership import Membership
from p2pfs.cluster.swim.table import SwimTiming
from p2pfs.config.options import RepairSection
from p2pfs.content.fetch_block import Fetcher
from p2pfs.content.replicate import Replicator
from p2pfs.content.stripes.components import StripeStore
from p2pfs.disks.buffers import BufferPool
from p2pfs.disks.datadir import prepare_data_dir
from p2pfs.disks.layout import INDEX, TEMP
from p2pfs.disks.local_store import LocalStore
from p2pfs.disks.set.disk_set import DiskSet
from p2pfs.formats.ipld.cid import CID, RAW
from p2pfs.formats.ipld.multihash import SHA2_256, multihash
from p2pfs.ledger.rows import Row
from p2pfs.ledger.storage.reader import DroppedContent, LedgerUsage
from p2pfs.net.client_connection import Connection
from p2pfs.net.pacing.spool import Spool, SpoolLimits
from p2pfs.protocol.block_verbs import NO_DISK, PutOutcome, ReadMode
from p2pfs.protocol.wire import MAX_SMALL, decode_body
from p2pfs.repair.gc_roots import GcRoots
from p2pfs.transfers.intake import Intake
from tests.contract.memory_store import MemoryStore

MIB = 1024 * 1024


def no_connection() -> ssl.SSLContext:
    """Fail, since scripted peers need no connection."""
    raise AssertionError("no connection is made")


class ScriptedPeer(PeerClient):
    """A peer that keeps its blocks in a dict, and can hang, return wrong bytes or raise errors."""

    def __init__(self, member: Member) -> None:
        super().__init__(member, Caller("me", "me", "0"), no_connection, green.Group("x"))
        self.blocks: dict[bytes, bytes] = {}
        self.messages = 0
        """The number of batches and runs that it has handled."""
        self.have_queries = self.puts = 0
        self.hangs = False
        self.lies = False
        self.refuses: errors.P2pfsError | None = None
        self.was_called = green.Event()

    def _respond(self) -> None:
        self.was_called.set()
        if self.hangs:
            green.sleep(60)
        if self.refuses:
            raise self.refuses

    def get_blocks(self, mode: ReadMode, cids: Sequence[CID], into: Sequence[memoryview] = ()) -> list[memoryview]:
        """Call the method for the mode, which a test can replace alone."""
        if mode == "small":
            return self.get_small(cids)
        lengths = self.get_run(list(zip(cids, into, strict=True))) if mode == "run" else [self.get_block(*cids, *into)]
        return [view[:length] for view, length in zip(into, lengths, strict=True)]

    def put_blocks(self, blocks: Sequence[Outgoing]) -> list[PutOutcome]:
        if blocks[0].earlier is not None:
            return self.place_run(blocks)
        self.messages += len(blocks) > 1 or len(blocks[0].content) <= MAX_SMALL
        return [(NO_DISK, self.put_block(it.cid, memoryview(it.content))) for it in blocks]

    def get_block(self, cid: CID, into: memoryview) -> int:
        return self._transfer(metrics.BLOCKS_FETCHED, 1, lambda _: self._get(cid, into))

    def call[T](self, pool: str, use: Callable[[Connection], T], wait_s: float = 10.0) -> T:
        """Call `use` without a connection."""
        return use(cast(Connection, None))

    def _get(self, cid: CID, into: memoryview) -> int:
        self._respond()
        if cid.multihash not in self.blocks:
            raise errors.NotFound("not here")
        data = self.blocks[cid.multihash]
        into[: len(data)] = bytes(len(data)) if self.lies else data
        return len(data)

    def put_block(self, cid: CID, data: memoryview) -> int | None:
        self._respond()
        self.puts += 1
        is_new = cid.multihash not in self.blocks
        self.blocks[cid.multihash] = bytes(data)
        return 1 if is_new else None

    def get_small(self, cids: Sequence[CID]) -> list[memoryview]:
        self._respond()
        self.messages += 1
        found = [data if len(data := self.blocks.get(cid.multihash, b"")) <= MAX_SMALL else b"" for cid in cids]
        return [memoryview(bytes(len(data)) if self.lies else data) for data in found]

    def have(self, mode: str, cids: list[CID]) -> list[bool]:
        self._respond()
        return [cid.multihash in self.blocks for cid in cids]

    def place_block(self, cid: CID, data: memoryview, earlier: Sequence[CID]) -> tuple[str, int | None]:
        return "disk", self.put_block(cid, data)

    def place_run(self, blocks: Sequence[tuple[CID, memoryview, Sequence[CID]]]) -> list:
        self._respond()
        self.messages += 1
        return [self.place_block(*it) for it in blocks]

    def get_run(self, slots: Sequence[tuple[CID, memoryview]]) -> list[int]:
        self._respond()
        self.messages += 1
        return [self._get(cid, view) if 0 < len(self.blocks.get(cid.multihash, b"")) <= len(view) else 0
                for cid, view in slots]

    def locate(self, mode: str, cids: Sequence[CID]) -> list[list[str]]:
        return [["disk"] * is_here for is_here in self.have(mode, list(cids))]

    def renew_if_present(self, cid: CID) -> bool:
        self.have_queries += 1
        return self.have("renew", [cid])[0]


class ScriptedCluster:
    """This node and some scripted members."""

    def __init__(self, size: int, replicas: int = 2) -> None:
        me = Member("me", "me", ("127.0.0.1:1",))
        membership = Membership(me, SwimTiming(), random.Random(1))
        others = [Member(f"n{number}", f"n{number}", (f"127.0.0.1:{number + 2}",), free_bytes=1 << 40)
                  for number in range(size - 1)]
        membership.merge(time.monotonic(), others, "")
        self.peers = {member.id: ScriptedPeer(member) for member in others}
        peers = Peers(Caller("me", "me", "0"), no_connection)
        peers._peers.update(self.peers)
        self.cluster = Cluster(membership, peers, RepairSection)
        self.cluster.changed()
        self.local = LocalStore(MemoryStore(), 2, lambda block: None)
        self.buffers = BufferPool("test", 16 * MIB)
        self.paced = BufferPool("paced", 4 * MIB)
        self.spool = Spool(SpoolLimits(), self.local.run)
        self.fetcher = Fetcher(self.local, self.cluster, self.buffers, lambda: replicas)
        self.replicator = Replicator(self.local, self.cluster)

    def stripe_store(self, folder: Path) -> StripeStore:
        """Return the components for erasure coding, with `folder` as the data directory."""
        prepare_data_dir(folder)
        for name in (TEMP, INDEX):
            (folder / name).mkdir(exist_ok=True)
        disks = DiskSet(str(folder), self.local.store, "me")
        return StripeStore(self.local, disks, self.cluster, self.fetcher, folder, lambda: None, lambda root: [])

    def intake(self, ingest: Any = None) -> Intake:
        return Intake(self.paced, self.spool, ingest)

    def owners(self, cid: CID, copies: int = 2) -> list[str]:
        return list(self.cluster.ranks(cid.shard)[:copies])

    def fetch(self, cid: CID) -> bytes:
        with self.buffers.buffer() as view:
            return bytes(view[: self.fetcher.block(cid, view)])

    def close(self) -> None:
        self.fetcher.close()
        assert self.buffers.in_use == self.paced.in_use == self.spool.memory_bytes == self.spool.disk_bytes == 0


def block_owned_by_others(world: ScriptedCluster) -> tuple[CID, bytes]:
    """Return a random block that this node does not own."""
    while True:
        data = random.randbytes(1000)
        cid = CID(RAW, multihash(SHA2_256, data))
        if "me" not in world.owners(cid):
            return cid, data


def ignore_token(cid: CID, id: str, token: int) -> None:
    """Ignore the age token of a put."""


class EmptyLedger:
    """An empty ledger: no bucket holds anything."""

    generation = complete_up_to = 0
    applied = SimpleNamespace(seq=0)

    def digest_at(self, seq: int) -> None:
        return None

    def read_any[T](self, query: Callable[[Any], T]) -> T:
        return query(self)

    def written(self, after: int, up_to: int, min_rows: int) -> list[Row]:
        return []

    def dropped(self, since_ms: int, after: str, limit: int) -> list[DroppedContent]:
        return []

    def total_usage(self) -> LedgerUsage:
        return LedgerUsage(0, 0)


def gc_roots_of(replicated_catalog: Any) -> GcRoots:
    """Return garbage collection roots that consist only of this catalog's pins."""
    return GcRoots(replicated_catalog, cast(Any, EmptyLedger()), lambda: None, lambda: 1)


def fake_clock(now_ms: Callable[[], int]) -> Any:
    """Return a fake node clock whose time is always confirmed."""
    readings = ("now_ms", "stamp_ms", "object_stamp_ms", "confirmed_ms", "require_ms")
    return SimpleNamespace(**dict.fromkeys(readings, now_ms))


def no_tail() -> TailWriter:
    """Return that of a node without data disks."""
    return TailWriter(bool, lambda *_: None)


def scripted(respond):
    """Return a `PeerClient.call` whose response has the body that `respond` returns."""
    connection = SimpleNamespace(call=lambda verb, *_: decode_body(verb.response, respond()))
    return lambda pool, use, wait_s=None: use(connection)
