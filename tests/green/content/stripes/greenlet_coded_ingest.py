"""Writes and reads erasure-coded content on scripted members that fail, hang or lie."""

import itertools
import random
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from p2pfs import errors, green, metrics
from p2pfs.catalog.pins import Pin
from p2pfs.content.stripes import block_exchange, reader
from p2pfs.content.stripes.rules.placement import Topology
from p2pfs.conversion.converting_ingest import ConvertingIngest
from p2pfs.disks.blocks.direct_io import new_buffer
from p2pfs.disks.datadir import WITH_PARITY, has_feature
from p2pfs.disks.index.live_block import LiveBlock
from p2pfs.disks.index.live_table import by_block
from p2pfs.formats.ipld.balanced import Block
from p2pfs.formats.ipld.cid import CID, DAG_JSON, RAW
from p2pfs.formats.ipld.import_profile import profile
from p2pfs.formats.ipld.multihash import SHA2_256, multihash
from p2pfs.formats.placement import Placement
from p2pfs.formats.redundancy import Coding, Redundancy
from p2pfs.formats.stripes.stripe import Stripe
from p2pfs.repair.mark.mark import Marker
from p2pfs.repair.scrub.parity_check import ParityCheck
from tests.green.content.stripes.ingest_site import LEAF_BYTES, POLICY, Site, cid_of


def new_leaves(count: int, seed: int = 0) -> list[bytes]:
    return [random.Random(f"{seed} {number}").randbytes(LEAF_BYTES + number) for number in range(count)]


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Site]:
    monkeypatch.setattr(reader, "CACHED_LEAVES", 0)
    monkeypatch.setattr(block_exchange, "PATIENCE_S", 60.0)
    with closing(Site(tmp_path, 7)) as site:
        yield site


def test_every_block_of_a_stripe_is_stored_once_on_a_member_of_its_own(site: Site, tmp_path: Path) -> None:
    ingest = site.store(new_leaves(10) * 2)
    stripes = site.stripes_of(ingest)
    assert sorted(it.needed for it in stripes) == [2, 4, 4]
    for stripe in stripes:
        holders = [id for block in stripe.blocks for id in site.holders(block)]
        assert len(holders) == len(set(holders)) == len(stripe.blocks)
    assert (ingest.survival.nodes, ingest.new_blocks, ingest.coding.is_pending) == (2, 10, False)
    assert len(site.holders(ingest.coding.map.multihash)) == 7
    assert has_feature(tmp_path, WITH_PARITY)


def test_a_long_store_renews_the_leases_of_its_full_and_open_stripes(site: Site) -> None:
    renewed: set[bytes] = set()
    for peer in site.peers.values():
        def have(mode, cids, have=peer.have):
            renewed.update(it.multihash for it in cids if mode == "renew")
            return have(mode, cids)

        peer.have = have
    with closing(site.ingest(renew_s=0.01)) as ingest, green.deadline(30, "the renewal"):
        for data in new_leaves(6):
            ingest.add_block(cid_of(data), memoryview(data))
        written = {block for peer in site.peers.values() for block in peer.blocks}
        assert len(written) >= 6
        renewed.clear()
        while not written <= renewed:
            green.sleep(0.01)


def test_reads_decode_only_after_a_loss_and_survive_any_two(site: Site) -> None:
    leaves = new_leaves(6)
    site.store(leaves)
    decoded = metrics.BLOCKS_DECODED.value
    assert [site.fetch(cid_of(it)) for it in leaves] == leaves
    assert metrics.BLOCKS_DECODED.value == decoded
    for down, lying in itertools.combinations(site.peers.values(), 2):
        down.refuses, lying.lies = errors.Unreachable("down"), True
        assert [site.fetch(cid_of(it)) for it in leaves] == leaves
        down.refuses, lying.lies, lying.avoid_until = None, False, 0.0
    assert metrics.BLOCKS_DECODED.value > decoded


def test_a_stream_asks_each_holder_without_searching_for_its_leaf(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    leaves = new_leaves(40)
    site.store(leaves)
    searched: list[CID] = []
    search = site.fetcher.block
    monkeypatch.setattr(site.fetcher, "block", lambda cid, *args: searched.append(cid) or search(cid, *args))
    site.local.put(cid_of(leaves[0]).multihash, memoryview(leaves[0]))
    assert site.stream(leaves) == leaves
    assert searched == [cid_of(leaves[0])], "the first run has only this local leaf"


def test_a_stream_survives_holders_that_fail_or_lie(site: Site) -> None:
    leaves = new_leaves(40)
    site.store(leaves)
    site.peers["n0"].refuses, site.peers["n1"].lies = errors.Unreachable("down"), True
    assert site.stream(leaves) == leaves


def test_one_loss_too_many_is_an_error_that_says_so(site: Site) -> None:
    (stripe,) = site.stripes_of(site.store(new_leaves(4)))
    for block in stripe.blocks[:3]:
        site.local.store.delete(block)
        for peer in site.peers.values():
            peer.blocks.pop(block, None)
    with pytest.raises(errors.NotFound, match="3 of the 6 blocks of its stripe can be read; 4 are needed"):
        site.fetch(CID(RAW, stripe.blocks[0]))


def test_a_read_asks_the_members_that_count_as_down_before_it_fails(site: Site) -> None:
    leaves = new_leaves(4)
    site.store(leaves)
    site.cluster.is_reachable = lambda member: member.id == site.cluster.id
    site.cluster.changed()
    assert [site.fetch(cid_of(it)) for it in leaves] == leaves


def test_a_hung_member_delays_neither_writes_nor_reads_for_long(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    before = new_leaves(8)
    site.store(before)
    monkeypatch.setattr(block_exchange, "PATIENCE_S", 0.5)
    site.peers["n1"].hangs = True
    assert [site.fetch(cid_of(it)) for it in before] == before
    site.peers["n1"].avoid_until = 0.0
    assert site.store(new_leaves(8, seed=1)).survival.nodes >= 1


def test_a_failing_member_is_replaced(site: Site) -> None:
    site.peers["n2"].refuses = errors.NoSpace("full")
    ingest = site.store(new_leaves(12))
    assert all(len(site.holders(block)) == 1 for stripe in site.stripes_of(ingest) for block in stripe.blocks)
    assert ingest.survival.nodes >= 1


def test_leaves_get_replicas_if_their_stripe_is_not_durable(site: Site) -> None:
    for id in ("n0", "n1", "n2", "n3", "n4"):
        site.peers[id].refuses = errors.Unreachable("down")
    leaves = new_leaves(4)
    site.store(leaves)
    assert [site.holders(cid_of(it).multihash) for it in leaves] == [["me", "n5"]] * 4
    site.peers["n5"].refuses = errors.Unreachable("down")
    with pytest.raises(errors.TooFewNodes):
        site.store(new_leaves(4, seed=1))


def test_a_stripe_that_meets_a_full_member_and_no_spare_is_given_up_for_replicas(tmp_path: Path) -> None:
    with closing(Site(tmp_path, 6)) as site:
        site.peers["n2"].refuses = errors.NoSpace("full")
        leaves, discarded = new_leaves(12), []
        site.replicator.roll_back = lambda written: discarded.extend(itertools.chain(*written.values()))
        assert str(site.store(leaves).coding) == "4+2,pending"
        assert discarded and not {cid for cid, _ in discarded} & set(map(cid_of, leaves))
        assert all(len(site.holders(cid_of(it).multihash)) >= 3 for it in leaves)


def convert(site: Site, leaves: list[bytes], budget_bytes: int, old: list[Stripe]) -> ConvertingIngest:
    ingest = ConvertingIngest(
        site.stripes, POLICY, budget_bytes, lambda: old, lambda size: None, local=site.local,
        replicator=site.replicator, buffers=site.buffers, profile=profile(), replicas=3, quorum=lambda: 2,
        renew_s=lambda: 600.0,
    )
    with closing(ingest):
        ingest.resume()
        for data in leaves:
            ingest.add_stored_leaf(cid_of(data))
        ingest.renew(lambda cid: None)
    return ingest


def test_a_conversion_stops_at_its_budget_and_keeps_the_old_stripes_of_the_rest(site: Site) -> None:
    leaves = new_leaves(12)
    with closing(site.ingest(Redundancy(2, 1))) as ingest:
        for data in leaves:
            ingest.add_block(cid_of(data), memoryview(data))
        ingest.renew(lambda cid: None)
    stripes, sizes = site.stripes_of(ingest), []
    while not sizes or ingest.is_pending:
        stripes = site.stripes_of(ingest := convert(site, leaves, 1, stripes))
        sizes.append(sum(it.needed for it in stripes if it.policy == POLICY))
        assert {leaf for it in stripes for leaf in it.leaves} == {cid_of(it).multihash for it in leaves}
        assert not any(ingest.leaves.issuperset(it.leaves) for it in stripes if it.policy != POLICY)
    assert sizes == [4, 8, 12]
    assert all(len(site.holders(cid_of(it).multihash)) <= 2 for it in leaves)


@pytest.mark.parametrize("is_indexed", [True, False])
def test_a_conversion_keeps_the_stripes_of_its_earlier_rounds(site: Site, is_indexed: bool, monkeypatch) -> None:
    leaves = new_leaves(16)
    for peer in site.peers.values():
        peer.blocks |= {cid_of(it).multihash: it for it in leaves}
    earlier = site.stripes_of(convert(site, leaves[::2], 1 << 30, []))
    if not is_indexed:  # a walk that began before the last round was recorded removes its map
        monkeypatch.setattr(site.stripes.here, "stripes_of", lambda blocks: [[] for _ in blocks])
    for count in (3, 4):
        stripes = site.stripes_of(convert(site, leaves, 1, earlier))
        assert set(earlier) < set(stripes) and len(stripes) == count
        assert len({leaf for it in stripes for leaf in it.leaves}) == 4 * count
        earlier = stripes


@pytest.mark.parametrize("is_own", [False, True])
def test_a_conversion_lists_no_stripe_without_its_parity_despite_replicas(site: Site, is_own: bool) -> None:
    leaves = new_leaves(4)
    (stripe,) = site.stripes_of(site.store(leaves))
    site.local.store.delete(stripe.blocks[-1])
    for peer in site.peers.values():
        peer.blocks |= {cid_of(it).multihash: it for it in leaves}
        peer.blocks.pop(stripe.blocks[-1], None)
    stripes = site.stripes_of(convert(site, leaves, 1 << 30, [stripe] * is_own))
    assert stripes and all(site.holders(block) for it in stripes for block in it.blocks)


def test_too_few_members_get_replicas_and_a_pending_conversion(tmp_path: Path) -> None:
    with closing(Site(tmp_path, 5)) as site:
        leaves = new_leaves(5)
        assert str(site.store(leaves).coding) == "4+2,pending"
        assert [len(site.holders(cid_of(it).multihash)) for it in leaves] == [3] * 5


@pytest.mark.parametrize(
    "leaves", [new_leaves(1), [b"small", b"leaves"], [bytes(LEAF_BYTES), bytes(LEAF_BYTES + 1)]],
    ids=["one leaf", "small leaves", "parity equal to a leaf"],
)
def test_content_that_makes_no_stripe_gets_replicas(site: Site, leaves: list[bytes]) -> None:
    assert str(site.store(leaves).coding) == "4+2"
    assert all(len(site.holders(cid_of(it).multihash)) == 3 for it in leaves)


def test_a_new_version_takes_over_the_stripes_that_it_mostly_uses(site: Site) -> None:
    leaves = {cid_of(it).multihash: it for it in new_leaves(12)}
    whole, most, little = site.stripes_of(site.store(list(leaves.values())))
    kept = [leaves[it] for it in (*whole.leaves, *most.leaves[:3], little.leaves[0])]
    stripes = site.stripes_of(site.store([*new_leaves(2, seed=1), *kept]))
    (new,) = set(stripes) - {whole, most}
    assert len(stripes) == 3
    assert little.leaves[0] in new.leaves


def test_a_stripe_whose_blocks_are_gone_is_not_reused(site: Site) -> None:
    leaves = new_leaves(4)
    (stripe,) = site.stripes_of(site.store(leaves))
    for block in stripe.blocks:
        site.local.store.delete(block)
    for peer in site.peers.values():
        peer.blocks.clear()
    assert site.store(leaves).new_blocks == 4
    assert [site.fetch(cid_of(it)) for it in leaves] == leaves


def test_leaves_need_replicas_unless_their_pins_have_stripes_that_protect_them(site: Site) -> None:
    leaves = new_leaves(4)
    coding = site.store(leaves).coding
    pin = Pin(cid_of(leaves[0]), "", LEAF_BYTES, None, 3, 1, 0, 0, "me", coding=coding)

    def needs(*pins: Pin) -> tuple[int, int, int]:
        records: list[LiveBlock] = []
        marker = Marker(site.local, site.fetcher, new_buffer(), records.extend)
        marker.mark(pins)
        live = by_block(records)[pin.cid.multihash]
        return live.replicas, live.parity, len(marker.unreadable)

    unmapped = pin._replace(coding=coding._replace(map=None))
    assert needs(pin) == (0, 2, 0) and needs(pin, unmapped) == (3, 2, 0)
    assert needs(pin, pin._replace(coding=None, replicas=2)) == (2, 2, 0)
    assert needs(pin, pin._replace(coding=Coding(Redundancy(4, 3)), replicas=4)) == (4, 2, 0)
    assert needs(pin._replace(removed=True), unmapped) == (3, 0, 0)
    assert needs(pin._replace(removed=True)) == (0, 0, 0)
    lost_map = CID(DAG_JSON, multihash(SHA2_256, b"lost"))
    assert needs(pin._replace(coding=coding._replace(map=lost_map))) == (3, 0, 1)


@pytest.mark.parametrize("is_wrong", [False, True])
def test_scrub_finds_parity_that_was_computed_wrongly(
    site: Site, monkeypatch: pytest.MonkeyPatch, is_wrong: bool
) -> None:
    with monkeypatch.context() as patch:
        if is_wrong:
            patch.setattr("p2pfs.content.stripes.codec.parity_factors", lambda policy, position: b"\x02\x03")
        root = site.store(new_leaves(4)).coding.map
    site.stripes.loader.index_blocks({Block(root, site.fetcher.branch(root)): True})
    check = ParityCheck(site.stripes, lambda: 3600.0)
    check.check_sample()
    assert [(it.verdict, it.advice[0].action) for it in check.problems()] == [("at-risk", "inspect")] * is_wrong


def test_dead_members_do_not_lower_what_a_write_must_survive(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    """After `out_after`, two nodes with three disks each are left. A stripe on them would not survive either."""
    hosts, placement = site.stripes.exchange.topology()
    left = Placement(tuple(it for it in placement.candidates if it.id in ("n0", "n1")))
    topology = Topology({id: it._replace(disks=3) for id, it in hosts.items()}, left)
    monkeypatch.setattr(site.stripes.exchange, "topology", lambda: topology)
    monkeypatch.setattr(site.cluster, "down_members", lambda: [site.peers["n2"].member])
    for peer in site.peers.values():
        monkeypatch.setattr(peer, "place_block", lambda cid, data, earlier, peer=peer: (
            f"disk{len(earlier)}", peer.put_block(cid, data)
        ))
    ingest = site.store(new_leaves(4))
    assert (ingest.survival, ingest.coding) == (None, Coding(POLICY, is_pending=True))
