"""A data directory and some directories as disks, opened as a node opens them."""

import itertools
import random
from pathlib import Path
from types import SimpleNamespace

from devtools.harness.block_copies import BlockCopy, copies_of
from p2pfs.cluster.cluster_view import Cluster
from p2pfs.cluster.swim.member import Member
from p2pfs.cluster.swim.membership import Membership
from p2pfs.cluster.swim.table import SwimTiming
from p2pfs.config.options import RepairSection
from p2pfs.content.stripes.block_exchange import StripeExchange
from p2pfs.content.stripes.local_stripes import LocalStripes
from p2pfs.disks.blocks.disk_store import DiskStore
from p2pfs.disks.datadir import prepare_data_dir
from p2pfs.disks.fill_level import Fill
from p2pfs.disks.index.live_block import LiveBlock
from p2pfs.disks.set.disk_set import Copies, DiskSet
from p2pfs.disks.set.mounted_disk import Disk
from p2pfs.disks.set.multi_store import MultiDiskStore
from p2pfs.disks.set.rebalance import Rebalancer
from p2pfs.formats.ipld.multihash import SHA2_256, multihash, shard_of
from p2pfs.formats.redundancy import Redundancy
from p2pfs.formats.stripes.stripe import Stripe
from p2pfs.protocol.wire import MAX_BLOCK
from p2pfs.repair.removal_rule import Hold
from p2pfs.repair.remover import Remover

_BUFFER = memoryview(bytearray(MAX_BLOCK))
_NUMBERS = itertools.count()
NOW_NS = 2**63


def without_packs(data_dir: Path) -> None:
    """Make a data directory as older versions do."""
    data_dir.mkdir(exist_ok=True)
    (data_dir / "format").write_text("1\n")


class Machine:
    def __init__(self, folder: Path, count: int, copies=1, timeout_s=60.0, max_size=None, reserve_free=0, node="node"):
        self.data_dir = folder / "data"
        self.paths = [folder / f"disk{number}" for number in range(count)]
        self.timeout_s = timeout_s
        prepare_data_dir(self.data_dir)
        for path in self.paths:
            path.mkdir(exist_ok=True)
        self.disks = DiskSet(str(self.data_dir), DiskStore(self.data_dir), node)
        self.disks.copies = lambda shard: Copies(copies, copies)
        self.disks.set_limits(max_size, reserve_free)
        self.store = MultiDiskStore(self.disks)
        self.is_pinned = True
        self.reload()

    def exceptions(self, among):
        return {}

    def replicated(self, blocks, exceptions):
        return blocks if self.is_pinned else []

    def reload(self) -> None:
        self.disks.configure([str(path) for path in self.paths], self.timeout_s)
        self.store.recount()

    def check(self) -> None:
        for _ in range(2):  # the first may have begun earlier
            for disk in self.disks.disks:
                disk.check().wait(self.timeout_s + 1)
        self.disks.refresh()

    def put(self, count: int, first: int = 0) -> dict[bytes, bytes]:
        blocks = {multihash(SHA2_256, data := b"block %d" % number): data for number in range(first, first + count)}
        outcomes = self.store.put_many([(block, memoryview(data)) for block, data in blocks.items()])
        assert all(isinstance(it, int) for it in outcomes), outcomes
        return blocks

    def rebalance(self, blocks, cutoff_ns=NOW_NS) -> int:
        """Return the number of blocks that were moved or copied."""
        rebalancer = Rebalancer(self.disks, self)
        moves = [move for shard in {*map(shard_of, blocks)} for move in rebalancer.plan(shard).moves]
        pending, surplus = moves[::-1], []
        while pending:
            surplus += rebalancer.move(pending, 16, cutoff_ns).surplus
        self.remove(surplus, cutoff_ns)
        rebalancer.mark_drained()
        return len(moves)

    def remove(self, proposals, cutoff_ns=NOW_NS, stripe_blocks=()) -> list[Hold]:
        """Pass proposals to the remover of a single node, whose blocks are replicas unless they form a stripe."""
        cluster = Cluster(Membership(Member("me", "me", ()), SwimTiming(), random.Random(0)), None, RepairSection)
        cluster.changed()
        local = SimpleNamespace(run=lambda call, *args: call(*args), store=self.store)
        here, replicas = LocalStripes(local, self.disks, self.data_dir, bool), self.disks.copies(0).target
        stripe = Stripe(Redundancy(8, 1), tuple(stripe_blocks), (1,) * (len(stripe_blocks) - 1))
        here.index = SimpleNamespace(resets=0, containing=lambda _: [SimpleNamespace(stripe=stripe, is_live=True)])
        live = LiveBlock(b"", 0, 1, False, parity=1) if stripe_blocks else LiveBlock(b"", replicas, 1, False)
        remover = Remover(
            SimpleNamespace(
                here=here, exchange=StripeExchange(here, cluster),
                loader=SimpleNamespace(is_loaded=True, lacks_live_maps=False),
            ),
            SimpleNamespace(
                look_up=lambda blocks: {it: live._replace(block=it) for it in blocks if self.is_pinned},
                checks=SimpleNamespace(verify=bool), version=0,
            ),
            SimpleNamespace(cutoff_ns=cutoff_ns, covers_walk=True), lambda: replicas,
        )
        return list(remover.remove(proposals, is_urgent=False).holds.values())

    def copies(self, block: bytes) -> list[BlockCopy]:
        return copies_of(block, self.data_dir, *self.paths)

    def disk(self, path: Path) -> Disk:
        return next(disk for disk in self.disks.disks if disk.path == str(path))

    def read(self, block: bytes) -> bytes:
        return bytes(_BUFFER[: self.store.read(block, _BUFFER)])

    def assert_readable(self, blocks: dict[bytes, bytes]) -> None:
        assert {block: self.read(block) for block in blocks} == blocks

    def pull(self, path: Path) -> Path:
        """Leave an empty mount point, and return where the disk is now."""
        aside = path.rename(path.with_name(f"pulled-{next(_NUMBERS)}"))
        path.mkdir()
        return aside

    def set_fill(self, monkeypatch, fills: dict[Disk, tuple[int, int]]) -> None:
        """Make disks report this many MiB as used and free. The others are empty."""
        def fill(disk: Disk) -> Fill:
            return Fill(*(it << 20 for it in fills.get(disk, (0, 1000))))

        monkeypatch.setattr(Disk, "fill", property(fill))

    def states(self) -> list[str]:
        return [row.state for row in self.disks.statuses()]
