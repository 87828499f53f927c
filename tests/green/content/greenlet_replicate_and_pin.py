"""Tests committing a store: existing blocks are replicated first, and blocks that a pin may need are not rolled back.
"""

from __future__ import annotations

import contextlib
import random
from collections.abc import Iterable, Iterator
from types import SimpleNamespace
from typing import Any, cast

import pytest

from p2pfs import errors
from p2pfs.core.auth import rights
from p2pfs.core.ipld.balanced import BalancedLayout, DagLink
from p2pfs.core.ipld.cid import CID, RAW
from p2pfs.core.ipld.import_profile import Profile
from p2pfs.core.ipld.multihash import SHA2_256, multihash
from p2pfs.core.meta.pins import Pin
from p2pfs.node.content.ingest_setup import new_ingest, run_ingest
from p2pfs.node.content.replicate_and_pin import ensure_replicated, publish_pins, renew_leases
from p2pfs.node.transfer.reader import Reader
from tests.green.world import ScriptedCluster


class FakeCatalog:
    """A fake catalog. `acceptors` nodes accept its pins, including this one. Without `has_space`, every write fails."""

    def __init__(self, has_space: bool) -> None:
        self.catalog = self
        self.has_space = has_space
        self.acceptors = 1
        self.pins: dict[Any, Pin] = {}

    def run(self, job: Any, *args: Any) -> Any:
        return job(*args)

    def stamp(self) -> int:
        return max((pin.stamp for pin in self.pins.values()), default=0) + 1

    def superseding(self, records: Iterable[Pin], may_lower: bool = True) -> list[Pin]:
        return list(records)

    def find_cid(self, cid: CID) -> list[Pin]:
        return [pin for pin in self.pins.values() if pin.cid == cid and not pin.removed]

    def publish(self, pins: list[Pin], quorum: int | None = None) -> list[str]:
        if not self.has_space:
            raise errors.NoSpace("the catalog cannot be written")
        others = [f"n{number}" for number in range(1, self.acceptors)]
        if len(others) < (quorum or 1) - 1:
            return others
        self.pins.update({pin.key: pin for pin in pins})
        return ["me", *others]


class CommitHarness:
    """One of five nodes, with replicas and write_quorum 2, and a file of six leaves that each test distributes itself.
    """

    def __init__(self, has_space: bool = True) -> None:
        self.world = ScriptedCluster(5)
        self.replicated_catalog = FakeCatalog(has_space)
        reader = Reader(self.world.local, self.world.fetcher, self.world.buffers, self.world.paced)
        storage = SimpleNamespace(chunker="fixed-1MiB", hash="sha2-256", gc_grace=3600.0)
        config = SimpleNamespace(storage=storage, cluster=SimpleNamespace(replicas=2, parity="off", write_quorum=2))
        self.services = cast(
            Any,
            SimpleNamespace(
                config=config,
                cluster=self.world.cluster,
                local=self.world.local,
                replicator=self.world.replicator,
                own_buffers=self.world.buffers,
                fetcher=self.world.fetcher,
                reader=reader,
                replicated_catalog=self.replicated_catalog,
            ),
        )
        layout = BalancedLayout(Profile())
        self.blocks: dict[CID, bytes] = {}
        for _ in range(6):
            data = random.randbytes(1000)
            cid = CID(RAW, multihash(SHA2_256, data))
            self.blocks[cid] = data
            self.blocks.update(layout.add(DagLink(cid, 1000, 1000)))
        link, rest = layout.finish()
        self.blocks.update({block.cid: block.data for block in rest})
        self.root = link.cid
        self.leaves = [cid for cid in self.blocks if cid.codec == RAW]

    def spread(self, cid: CID, copies: int) -> None:
        """Put the block on its `copies` highest-ranked nodes."""
        for id in self.world.owners(cid, copies):
            if id == "me":
                self.world.local.put(cid.multihash, memoryview(self.blocks[cid]))
            else:
                self.world.peers[id].blocks[cid.multihash] = self.blocks[cid]

    def holders(self, cid: CID) -> set[str]:
        found = {id for id, peer in self.world.peers.items() if cid.multihash in peer.blocks}
        return found | ({"me"} if self.world.local.have([cid.multihash])[0] else set())

    def pin(self) -> Pin:
        return Pin(self.root, "", 6000, None, 2, 7, 1, self.replicated_catalog.stamp(), "me", False)

    @contextlib.contextmanager
    def ingest(self, **options: Any) -> Iterator[Any]:
        ingest = new_ingest(self.services, options)
        with run_ingest(cast(Any, SimpleNamespace(part=lambda *_: None, is_paused=bool)), ingest):
            yield ingest


@pytest.fixture
def site() -> Iterator[CommitHarness]:
    site = CommitHarness()
    yield site
    site.world.close()


def test_existing_blocks_are_replicated_before_ack(site: CommitHarness) -> None:
    for cid in site.blocks:
        site.spread(cid, 1 if cid in site.leaves[:3] else 2)
    with site.ingest() as ingest:
        assert ensure_replicated(site.services, ingest, site.root) == 7
        assert all(len(site.holders(cid)) >= 2 for cid in site.blocks)
        assert ingest.min_replicas == 2
        assert ingest.new_blocks == 3, "the others were left alone"


def test_single_replica_store_adds_no_replicas(site: CommitHarness) -> None:
    for cid in site.blocks:
        site.spread(cid, 1)
    with site.ingest(replicas=1) as ingest:
        ensure_replicated(site.services, ingest, site.root)
        assert (ingest.min_replicas, ingest.new_blocks) == (1, 0)


def test_a_copy_on_a_member_that_drains_does_not_count(site: CommitHarness) -> None:
    for cid in site.blocks:
        site.spread(cid, 2)
    cid = site.leaves[0]
    draining = next(id for id in site.world.owners(cid) if id != "me")
    members = site.world.cluster.membership
    row = members.get(draining)
    assert row is not None
    members.merge(0.0, [row._replace(drains=True, incarnation=row.incarnation + 1)], "")
    site.world.cluster.changed()
    with site.ingest() as ingest:
        ensure_replicated(site.services, ingest, site.root)
        assert len(site.holders(cid) - {draining}) >= 2


def test_fails_without_write_quorum(site: CommitHarness) -> None:
    for cid in site.blocks:
        site.spread(cid, 2)
    single = site.leaves[0]
    for peer in site.world.peers.values():
        peer.blocks.pop(single.multihash, None)
    site.world.local.put(single.multihash, memoryview(site.blocks[single]))
    for peer in site.world.peers.values():
        peer.put_block = refuse  # type: ignore[method-assign]
    with pytest.raises(errors.TooFewNodes, match=f"1 of the 2 nodes needed took {single}"), site.ingest() as ingest:
        ensure_replicated(site.services, ingest, site.root)
    assert not site.replicated_catalog.pins


def refuse(*args: object) -> str:
    raise errors.Unreachable("it takes nothing")


def test_missing_block_is_named(site: CommitHarness) -> None:
    for cid in site.blocks:
        site.spread(cid, 0 if cid == site.leaves[2] else 2)
    with pytest.raises(errors.NotFound, match=f"not complete.*{site.leaves[2]}"), site.ingest() as ingest:
        ensure_replicated(site.services, ingest, site.root)


def test_long_store_renews_all_blocks(site: CommitHarness) -> None:
    for cid in site.blocks:
        site.spread(cid, 2)
    with site.ingest() as ingest:
        ensure_replicated(site.services, ingest, site.root)
        for peer in site.world.peers.values():
            peer.blocks.pop(site.leaves[0].multihash, None)
        site.world.local.store.delete(site.leaves[0].multihash)
        ingest._renewal.started -= 3600
        with pytest.raises(errors.TooFewNodes, match=f"the first is {site.leaves[0]}"):
            renew_leases(site.services, ingest)


def test_long_store_restores_lost_replicas(site: CommitHarness) -> None:
    with site.ingest() as ingest:
        for cid, data in site.blocks.items():
            ingest.add_block(cid, memoryview(data))
        degraded = site.leaves[0]
        for id in [id for id in site.holders(degraded) if id != "me"][: len(site.holders(degraded)) - 1]:
            del site.world.peers[id].blocks[degraded.multihash]
        assert len(site.holders(degraded)) == 1
        renew_leases(site.services, ingest)
        assert len(site.holders(degraded)) == 1, "it did not take long: nobody looks"
        ingest._renewal.started -= 3600
        renew_leases(site.services, ingest)
        assert len(site.holders(degraded)) == 2
        assert (ingest.min_replicas, ingest.blocks) == (2, 7)


def set_others(site: CommitHarness, state: str, incarnation: int) -> None:
    """Set the state of all other members, as if each had reported it itself."""
    members = site.world.cluster.membership
    for id in site.world.peers:
        row = members.get(id)
        assert row is not None
        members.merge(0.0, [row._replace(state=state, incarnation=incarnation)], id)
    site.world.cluster.changed()


def test_quorum_grows_when_members_join_during_store(site: CommitHarness) -> None:
    set_others(site, "left", 1)
    with site.ingest() as ingest:
        for cid, data in site.blocks.items():
            ingest.add_block(cid, memoryview(data))
        assert (ingest.quorum, ingest.min_replicas) == (1, 1)
        set_others(site, "alive", 2)
        renew_leases(site.services, ingest)
        assert all(len(site.holders(cid)) >= 2 for cid in site.blocks)
        assert (ingest.quorum, ingest.min_replicas, ingest.blocks) == (2, 2, 7)
        with pytest.raises(errors.TooFewNodes, match="0 of the 1 other nodes needed took its pin"):
            publish_pins(site.services, ingest, [site.pin()], rights.MEMBER_RIGHTS)


def test_single_replica_store_ignores_new_members(site: CommitHarness) -> None:
    set_others(site, "left", 1)
    with site.ingest(replicas=1) as ingest:
        for cid, data in site.blocks.items():
            ingest.add_block(cid, memoryview(data))
        set_others(site, "alive", 2)
        renew_leases(site.services, ingest)
        assert (ingest.quorum, ingest.min_replicas) == (1, 1)


def store(site: CommitHarness, fail: bool = False) -> None:
    """Store all blocks and then the pin, as STORE does."""
    with site.ingest() as ingest:
        for cid, data in site.blocks.items():
            ingest.add_block(cid, memoryview(data))
        if fail:
            raise errors.NoSpace("no room for a block")
        publish_pins(site.services, ingest, [site.pin()], rights.MEMBER_RIGHTS)


def test_full_catalog_keeps_blocks(monkeypatch: pytest.MonkeyPatch) -> None:
    site = CommitHarness(has_space=False)
    rolled_back: list[object] = []
    monkeypatch.setattr(site.world.replicator, "roll_back", rolled_back.append)
    with pytest.raises(errors.NoSpace, match="catalog"):
        store(site)
    assert not rolled_back, "others may have the pin"
    assert all(len(site.holders(cid)) >= 2 for cid in site.blocks)
    site.world.close()


def test_full_disk_rolls_back_blocks(site: CommitHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    rolled_back: list[object] = []
    monkeypatch.setattr(site.world.replicator, "roll_back", rolled_back.append)
    with pytest.raises(errors.NoSpace):
        store(site, fail=True)
    assert rolled_back


def test_pin_without_quorum_fails_and_keeps_earlier_pin(site: CommitHarness) -> None:
    with pytest.raises(errors.TooFewNodes, match="0 of the 1 other nodes needed took its pin; try again"):
        store(site)
    assert site.replicated_catalog.find_cid(site.root) == []
    site.replicated_catalog.acceptors = 2
    store(site)
    site.replicated_catalog.acceptors = 1
    with pytest.raises(errors.TooFewNodes):
        store(site)
    assert len(site.replicated_catalog.find_cid(site.root)) == 1


