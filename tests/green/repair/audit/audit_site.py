"""The audit of one node, whose passes the test runs."""

import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from p2pfs.catalog.pins import Pin
from p2pfs.disks import age_clock
from p2pfs.formats.ipld.cid import CID, RAW
from p2pfs.formats.ipld.multihash import SHA2_256, Multihash, multihash
from p2pfs.repair.audit.audit import Audit
from p2pfs.repair.audit.audit_schedule import AuditWork
from p2pfs.repair.gc_roots import GcRoots
from p2pfs.repair.mark.live_set import RebalancerWork
from tests.green.world import EmptyLedger, ScriptedCluster, fake_clock

GRACE_S = 3600.0


class Site:
    """The audit of one node with a real live set and index. Passes run when the test calls for them."""

    def __init__(self, folder: Path, members: int) -> None:
        self.world = ScriptedCluster(members)
        self.path = folder / "index" / "live.sqlite"
        self.pins: list[Pin] = []
        self.calls: Counter[str] = Counter()
        self.shards: set[int] = set()
        self.config: Any = SimpleNamespace(
            node=SimpleNamespace(data_dir=folder, buffers=64 << 20),
            repair=SimpleNamespace(rate=1 << 20, audit_interval=3600.0),
            storage=SimpleNamespace(gc_grace=GRACE_S, scrub_period=1e9),
            cluster=SimpleNamespace(tombstone_life=3600.0, replicas=1, seeds=()),
        )
        self.audit = self._new_audit()

    def _page(self, after: Pin | None, limit: int) -> list[Pin]:
        self.calls["walks"] += after is None
        return [] if after else [pin for pin in self.pins if not pin.removed]

    def _removed(self, since_ms: int, after: Pin | None, limit: int) -> list[Pin]:
        return [] if after else [pin for pin in self.pins if pin.removed and pin.removed_ms >= since_ms]

    def _new_audit(self) -> Audit:
        catalog = SimpleNamespace(
            counts=lambda: SimpleNamespace(live=1), lacks_records=lambda: False, pins=self._page, quarantined=None,
            removed_since=self._removed, is_damaged=False, bucket=lambda _: self.pins, erase_failed_write=lambda: None,
            digests=lambda: SimpleNamespace(buckets=replicated.announced_digests),
            dropped_maps=lambda *_: [],
            get_meta=(meta := {}).get, set_meta=meta.__setitem__,
        )

        class Replicated(SimpleNamespace):
            announced_digests = property(lambda _: [hash(repr(self.pins))])

        replicated: Any = Replicated(
            catalog=catalog, run=lambda job, *args: job(*args), check=lambda: self.calls.update(["checks"]),
            clock=fake_clock(now_ms := lambda: age_clock.now_ns() // 1_000_000), now_ms=now_ms,
        )
        anti_entropy: Any = SimpleNamespace(
            replicated_catalog=replicated, sync_all=lambda *_: {}, purge=lambda *_: self.calls.update(["purges"])
        )
        ledger: Any = EmptyLedger()
        ledger.applied, ledger.digest_at = SimpleNamespace(seq=0), lambda seq: 0
        ledger.ledger = SimpleNamespace(history="")
        world, roots = self.world, GcRoots(replicated, ledger, lambda: None, lambda: 1)
        roots.files = lambda: "the same"
        stripes = world.stripe_store(self.config.node.data_dir)
        rebalancer: Any = SimpleNamespace(remaining_work=RebalancerWork, resume=lambda *_: None, notice_changes=bool)
        audit = Audit(stripes, world.replicator, anti_entropy, roots, lambda: self.config, lambda: rebalancer)
        world.cluster.on_change, world.local._on_corrupt = audit.members_changed, audit.resync.heal
        for worker in audit.parts:
            worker.start = lambda: None
        audit._group.loop = lambda *_, **__: None
        audit.remover._horizon = SimpleNamespace(cutoff_ns=2**62, covers_walk=True)  # no write is running
        audit.start()
        return audit

    def put(self, name: str, replicas: int = 0) -> Multihash:
        """Store a block on all members, and pin it unless `replicas` is 0."""
        block = multihash(SHA2_256, name.encode())
        self.world.local.put(block, memoryview(name.encode()))
        for peer in self.world.peers.values():
            peer.blocks[block] = name.encode()
        if replicas:
            self.pins.append(Pin(CID(RAW, block), name, len(name), None, replicas, 1, 1, 1, "n"))
            self.audit.pins_changed(self.pins[-1:])
        return block

    def work(self) -> Counter[str]:
        """Run all scheduled passes and save. Return the calls since the last time."""
        while work := self.audit._schedule.next(time.monotonic() + 1e6):
            self.audit.passes.run(work, is_dry=False)
            if work is AuditWork.RECHECK:
                break
        assert self.audit._save(time.monotonic())
        calls, self.calls = self.calls, Counter()
        return calls

    def hourly(self) -> Counter[str]:
        self.audit._regular.run()
        return self.work()

    def restart(self, meanwhile: Callable[[], object] = lambda: None) -> None:
        self.audit.stop()
        meanwhile()
        self.audit = self._new_audit()

    def has(self, *blocks: Multihash) -> list[bool]:
        return self.world.local.have([*blocks, blocks[0]])[:-1]
