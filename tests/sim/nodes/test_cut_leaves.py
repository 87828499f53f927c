"""Leaves that are cut into the pieces of a stripe: their space, reads, conversions and collection."""

import collections
import io
import os
import time

import gevent
import pytest

from devtools.sim.cluster import Cluster, until
from devtools.sim.loop import in_background
from p2pfs import errors
from p2pfs.buckets.handlers.read_objects import LeafRange, leaves_at_hand
from p2pfs.cluster.swim.membership import Membership
from p2pfs.content.stripes import components
from p2pfs.content.stripes.batch_ingest import CutBatch
from p2pfs.content.stripes.map_loader import MapLoader
from p2pfs.disks.set.mounted_disk import Disk
from p2pfs.formats.ipld import car
from p2pfs.formats.ipld.balanced import BalancedLayout, DagLink
from p2pfs.formats.ipld.cid import CID, RAW
from p2pfs.formats.ipld.import_profile import profile
from p2pfs.formats.redundancy import Redundancy
from p2pfs.gateway.common.node_client import NodeClient
from tests.sim.nodes.blocks import delete
from tests.sim.nodes.clusters import (
    Moves,
    PausingSource,
    audit_all,
    block_of,
    boot,
    collect,
    kill,
    leaves,
    promise,
    read,
    reasons,
    restart,
    start,
    stop,
    store,
    stored,
    stripes_of,
    survival,
)
from tests.sim.nodes.uploads import put_in_parts, write_without_row

KIB = 1024
LAYOUTS = pytest.mark.parametrize(("disks", "code"), [([4], "3+1"), ([0, 0, 0], "2+1")])


def used(cluster):
    """Return what the blocks take, in records or in whole pages."""
    sizes = (drive.copy_of(block).size for drive in cluster.drives for block in drive.blocks)
    return sum(it + 50 if it <= 64 * KIB else -(-it // 4096) * 4096 for it in sizes)


def limit(code, size):
    return 1.05 * Redundancy.parse(code).overhead * size


def put(machine, key, content):
    assert machine.s3("PUT", f"/bkt/{key}", content).status == 200
    return machine.ask("stat", f"s3://bkt/{key}").cid


def holder(cluster, block):
    return next(it for it in cluster.drives if block in it.blocks)


def convert(cluster, *arguments):
    result = cluster[0].cli("--json", "convert", *arguments, "--wait").json["changed"]
    cluster.settle()
    return result


@pytest.mark.parametrize(("disks", "code"), [([4], "3+1"), ([0, 0, 0], "2+1"), ([2, 2, 2], "4+2"), ([11], "8+3")])
def test_an_object_takes_its_codes_ratio_from_the_start(folder, disks, code):
    cluster = start(folder, disks, cluster__parity=code, storage__chunker="fixed-1MiB")
    cluster.create_bucket("bkt")
    sizes = 256, 257, 513, 1024, 1040, 1088, 1200, 2048, 4096, 5120
    for content in [*(os.urandom(it * KIB) for it in sizes), bytes(300 * KIB)]:
        before, cid = used(cluster), put(cluster[0], "first", content)
        assert (after := used(cluster)) - before <= limit(code, len(content)), len(content)
        assert cluster[-1].s3("GET", "/bkt/first").body == content
        assert cluster[-1].s3("GET", "/bkt/first", headers={"range": "bytes=99999-"}).body == content[99999:]
        gevent.sleep(5)
        after = used(cluster)
        assert store(cluster[-1], content, dry_run=True).new_bytes == 0
        assert put(cluster[-1], "second", content) == cid and used(cluster) == after


def test_a_shorter_leaf_keeps_replicas_and_full_stripes_keep_their_leaves(folder):
    cluster = start(folder, [4], cluster__parity="3+1")
    for content, cuts in ((leaves(1)[1:], []), (leaves(3), [0]), (leaves(4), [0, 1]), (leaves(8), [0, 0, 0])):
        assert sorted(len(it.cut) for it in stripes_of(cluster, store(cluster[0], content).cid)) == cuts


@pytest.mark.parametrize(("code", "replicas"), [("3+1", 3), ("3+1", 1), ("4+2", 2)])
def test_one_machine_gives_blocks_outside_stripes_their_final_copies_at_once(folder, code, replicas):
    options = {"cluster__replicas": str(replicas), "cluster__write_quorum": str(min(2, replicas))}
    (machine,) = cluster = start(folder, [6], cluster__parity=code, **options)
    cluster.create_bucket("bkt")
    for size in (999, 40 * KIB, 100 * KIB, 256 * KIB, 257 * KIB, 768 * KIB):
        for write in (lambda it: store(machine, it).cid, lambda it: put(machine, "key", it)):
            moves, cid = Moves(), write(os.urandom(size))
            copies = collections.Counter(block for _, block in moves.written)
            others = copies.keys() - {block for it in stripes_of(cluster, cid) for block in (*it.leaves, *it.parity)}
            assert {copies[it] for it in others} == {Redundancy.parse(code).replicas}, size


def test_held_leaves_leave_memory_during_a_pause_and_are_cut_when_it_is_short(folder):
    def pause():
        gevent.sleep(5)
        held.append(machine.engine.stripes.held_bytes)

    (machine,) = cluster = start(folder, [5], cluster__parity="4+1")
    held, content = [], leaves(4)
    cid = machine.ask("store", PausingSource(content, len(content) - 9, pause), name="paused").cid
    assert held == [0] and read(machine, cid) == content and len(stripes_of(cluster, cid)) == 1
    components.MAX_HELD_BYTES, before = 0, used(cluster)
    cid = store(machine, content := leaves(6)).cid
    assert read(machine, cid) == content and used(cluster) - before <= limit("4+1", len(content))
    assert machine.engine.stripes.held_bytes == 0


@LAYOUTS
@pytest.mark.parametrize("offset", [0, 999])
def test_a_damaged_piece_is_never_served_and_is_repaired(folder, disks, code, offset):
    cluster = start(folder, disks, cluster__parity=code)
    (stripe,) = stripes_of(cluster, cid := store(cluster[0], content := leaves(1)).cid)
    good = (drive := holder(cluster, piece := stripe.leaves[1])).read(piece)
    (path := drive.copy_of(piece).path).chmod(0o600)
    path.write_bytes(good[:offset] + bytes([good[offset] ^ 1]) + good[offset + 1 :])
    assert all(read(it, cid) == content for it in cluster)
    for machine in cluster if offset == 0 else ():  # reads do not use the header
        machine.ask("scrub", wait=True)
    until(lambda: cluster.promises.census.read(piece) == good, "the piece is rebuilt")
    assert block_of(content) not in stored(cluster)


@LAYOUTS
def test_a_batch_of_reads_may_repeat_a_leaf_and_takes_one_job_for_each_disk(folder, disks, code):
    def counted(disk, *arguments, **options):
        jobs.append(disk)
        return submit(disk, *arguments, **options)

    def read_batch():
        ranges = [LeafRange(CID(RAW, block_of(it)), len(it), 0, len(it)) for it in contents]
        with leaves_at_hand(machine.engine.reader.runs, machine.engine.paced_buffers, ranges) as found:
            return [bytes(leaf) for _, leaf in found.values()]

    machine, *_ = cluster = start(folder, disks, cluster__parity=code)
    contents, jobs = [leaves(1) for _ in range(4)] * 2, []
    for content in contents:
        store(machine, content)
    cluster.settle()
    submit, Disk.submit = Disk.submit, counted
    assert in_background(read_batch, machine.process)() == contents
    assert len(jobs) == len(set(jobs)) <= 4


def test_one_piece_too_few_is_reported_with_its_file_and_storing_it_again_helps(folder):
    (machine,) = cluster = start(folder, [4], cluster__parity="3+1")
    (stripe,) = stripes_of(cluster, cid := store(machine, content := leaves(1), "photo").cid)
    cluster.settle()
    assert machine.cli("explain", "photo").out.count(" piece ") == 3
    for piece in stripe.leaves[:2]:
        os.unlink(holder(cluster, piece).copy_of(piece).path)
    with pytest.raises(errors.NotFound, match="3 are needed"):
        read(machine, cid)
    audit_all(cluster)
    until(lambda: "photo" in machine.cli("status", code=None).out, "the file is named")
    store(machine, content, "again")
    cluster.settle()
    assert read(machine, "photo") == content


def test_every_node_reads_a_leaf_at_once_whether_it_was_sent_the_map_or_not(folder):
    def upload(content):
        """Store it without a record, which would lead to its map."""
        with a.client(), NodeClient(str(a.control)) as client:
            return write_without_row(client, content)

    a, b, _, d = cluster = start(folder, [0, 0, 0, 0], cluster__parity="2+1")
    cluster.create_bucket("bkt")
    kill(cluster, d)
    missed = upload(content := leaves(1))
    d.start()
    cluster.settle()
    audit_all(cluster)
    assert block_of(content) not in stored(cluster) and read(d, missed) == content
    sent = upload(content := leaves(1))
    a.crash()
    assert read(b, sent) == content


def test_without_enough_nodes_a_leaf_has_replicas_until_it_can_be_cut(folder):
    a, _, c = cluster = start(folder, [0, 0, 0], cluster__parity="2+1")
    cluster.create_bucket("bkt")
    kill(cluster, c)
    promise(cluster, put(a, "photo", content := leaves(1)))
    c.start()
    cluster.settle()
    collect(*cluster)
    cluster.settle()
    assert used(cluster) <= limit("2+1", len(content)) and c.s3("GET", "/bkt/photo").body == content


@LAYOUTS
def test_an_upgraded_cluster_cuts_after_the_command_and_convert_shrinks_what_it_has(folder, disks, code):
    Cluster.has_packs = False
    cluster = start(folder, disks, cluster__parity=code)
    cluster.create_bucket("bkt")
    contents = [leaves(1), leaves(1) + os.urandom(70_000), leaves(7), leaves(6)]
    files = {put(cluster[0], str(number), it): it for number, it in enumerate(contents)}
    for cid in files:
        promise(cluster, cid, nodes=len(disks) // 3)
    assert convert(cluster, f"--parity={code}") == 0
    assert not any(it.engine.stripes.here.has_cuts for it in cluster)
    cluster[0].cli("disk", "upgrade")
    assert [convert(cluster, f"--parity={code}") for _ in range(2)] == [3, 0]
    collect(*cluster)
    cluster.settle()
    assert used(cluster) <= limit(code, sum(map(len, contents)))
    restart(*cluster)
    assert all(it.engine.stripes.here.has_cuts for it in cluster)
    assert all(read(cluster[-1], cid) == content for cid, content in files.items())


@LAYOUTS
def test_a_converted_snapshot_shares_the_stripes_of_its_objects(folder, disks, code):
    cluster = start(folder, disks)
    cluster.create_bucket("bkt")
    for number in range(12):
        put(cluster[0], str(number), leaves(1))
    cluster[0].ask("snapshot", "bkt")
    assert convert(cluster, f"--parity={code}") == 13
    collect(*cluster)
    cluster.settle()
    assert used(cluster) <= limit(code, 12 * 256 * KIB)


@LAYOUTS
def test_an_object_that_cannot_be_converted_holds_up_no_pin(folder, disks, code):
    cluster = start(folder, disks)
    cluster.create_bucket("bkt")
    for number in range(6):
        put(cluster[0], str(number), content := leaves(1))
        for drive in (it for it in cluster.drives if block_of(content) in it.blocks):
            os.unlink(drive.copy_of(block_of(content)).path)
    cid = store(cluster[0], leaves(1)).cid
    cluster[0].cli("convert", f"--parity={code}")
    cluster[0].cli("convert", "file", f"--parity={code}", "--wait", "--timeout=120s")
    assert stripes_of(cluster, cid)


@LAYOUTS
def test_a_conversion_to_replicas_never_looks_like_a_loss(folder, disks, code):
    cluster = start(folder, disks, cluster__parity=code)
    promise(cluster, store(cluster[0], content := leaves(1)).cid, nodes=len(disks) // 3)
    cluster.settle()
    for machine in cluster:
        machine.engine.audit.resync._fetch_next = bool
    cluster[0].cli("convert", "file", "--replicas=2")
    gevent.sleep(20)
    assert block_of(content) not in stored(cluster) and not any(it.engine.audit.diff.lost for it in cluster)
    restart(*cluster)
    cluster.settle()
    collect(*cluster)
    assert stored(cluster) == {block_of(content)} and used(cluster) == 2 * len(content)


@LAYOUTS
def test_removed_pieces_stay_while_a_snapshot_has_no_other_copy_of_their_leaf(folder, disks, code):
    Cluster.has_packs = False
    cluster = start(folder, disks, cluster__parity=code)
    cluster.create_bucket("bkt")
    cid = put(cluster[0], "photo", content := leaves(1))
    put(cluster[0], "film", leaves(6))
    snapshot = cluster[0].ask("snapshot", "bkt").cid
    promise(cluster, cid, nodes=len(disks) // 3)
    cluster[0].cli("disk", "upgrade")
    convert(cluster, "s3://bkt", f"--parity={code}")
    collect(*cluster)
    cluster.settle()
    assert block_of(content) not in stored(cluster)
    for machine in cluster:
        machine.engine.audit.resync._fetch_next = bool
    assert cluster[0].s3("DELETE", "/bkt/photo").status == 204
    for _ in range(3):
        collect(*cluster)
    assert read(cluster[-1], f"{snapshot}/photo") == content and "lost" not in reasons(cluster[0])
    restart(*cluster)
    cluster.settle()
    collect(*cluster)
    assert stored(cluster).isdisjoint(stripes_of(cluster, cid)[0].leaves) and survival(cluster, cid).disks == 1


def test_an_export_from_before_the_conversion_restores_a_lost_ledger(folder):
    Cluster.has_packs = False
    (machine,) = cluster = start(folder, [4], cluster__parity="3+1")
    cluster.create_bucket("bkt")
    put(machine, "photo", content := leaves(1))
    machine.ask("export_buckets", folder / "backup", content=False)
    machine.cli("disk", "upgrade")
    convert(cluster, "--parity=3+1")
    collect(machine)
    cluster.settle()
    stop(machine)
    for path in [it for drive in cluster.drives for it in drive.path.rglob("ledger.*")]:
        path.unlink()
    machine.start()
    gevent.sleep(20)
    machine.cli("s3", "import", folder / "backup")
    machine.cli("ledger", "accept-loss", code=None)
    assert not collect(machine) and not collect(machine)
    assert block_of(content) not in stored(cluster) and machine.s3("GET", "/bkt/photo").body == content


@pytest.mark.parametrize("tail", [0, 70_000], ids=["replicas", "stripe"])
def test_a_catalog_from_before_the_conversion_gets_its_leaves_back(folder, tail):
    Cluster.has_packs = False
    cluster = start(folder, [0, 0, 0], cluster__parity="2+1")
    promise(cluster, store(cluster[0], content := leaves(1) + os.urandom(tail)).cid)
    cluster[0].cli("disk", "upgrade")
    stop(*cluster)
    old = {it: it.read_bytes() for drive in cluster.drives for it in drive.path.rglob("catalog.*")}
    boot(*cluster)
    cluster.settle()
    convert(cluster, "--parity=2+1")
    collect(*cluster)
    cluster.settle()
    assert block_of(content[: 256 * KIB]) not in stored(cluster)
    stop(*cluster)
    for path, data in old.items():
        path.write_bytes(data)
    boot(*cluster)
    cluster.settle()
    assert not collect(*cluster) and read(cluster[1], "file") == content


def test_a_store_into_a_bucket_does_not_wait_for_the_index(folder):
    (machine,) = cluster = start(folder, [4], cluster__parity="3+1")
    cluster.create_bucket("bkt")
    put(machine, "first", leaves(1))
    MapLoader.sync = lambda *_: gevent.sleep(3600)
    restart(machine)
    begin = time.monotonic()
    store(machine, leaves(1), "s3://bkt/second")
    assert time.monotonic() < begin + 5


def test_parts_with_a_short_last_one_keep_the_ratio(folder):
    (machine,) = cluster = start(folder, [11], cluster__parity="8+3", storage__chunker="fixed-1MiB")
    cluster.create_bucket("bkt")
    put_in_parts(machine, "film", parts := [os.urandom(5120 * KIB), os.urandom(250 * KIB)])
    gevent.sleep(5)
    cluster.settle()
    collect(machine)
    cluster.settle()
    assert used(cluster) <= limit("8+3", 5370 * KIB) and machine.s3("GET", "/bkt/film").body == b"".join(parts)


def test_a_dag_may_come_in_two_archives_through_two_nodes(folder):
    def archive(blocks):
        return io.BytesIO(car.header([link.cid]) + b"".join(car.frame(cid, data) + data for cid, data in blocks))

    a, b, _ = start(folder, [0, 0, 0], cluster__parity="2+1")
    layout = BalancedLayout(profile("fixed-256KiB"))
    blocks = [(CID(RAW, block_of(it)), it) for it in map(leaves, [1] * 4)]
    for cid, data in blocks:
        layout.add(DagLink(cid, len(data), len(data)))
    link, (root,) = layout.finish()
    with pytest.raises(errors.NotFound, match="existing blocks are kept"):
        a.ask("import_car", archive([root, *blocks[:3]]), name="file")
    b.ask("import_car", archive(blocks[3:]), name="file")
    assert read(b, "file") == b"".join(data for _, data in blocks)


def test_nothing_is_cut_once_a_node_that_forbids_it_has_joined_during_the_store(folder):
    def join():
        Membership.report_cuts = lambda *_, **__: None
        cluster.add_machine(0)
        until(lambda: not cluster[0].engine.stripes.may_cut, "it has joined")

    cluster, content = start(folder, [0, 0, 0], cluster__parity="2+1"), leaves(3)
    cluster[0].ask("store", PausingSource(content, len(content) - 9, join), name="file")
    cluster.settle()
    assert not any(it.engine.stripes.here.has_cuts for it in cluster) and read(cluster[3], "file") == content


@LAYOUTS
def test_the_error_for_a_lost_leaf_names_it_and_the_members_that_were_asked(folder, disks, code):
    cluster = start(folder, disks, cluster__parity=code)
    cid = store(cluster[0], leaves(1)).cid
    cluster.settle()
    (stripe,) = stripes_of(cluster, cid)
    delete(cluster.drives, lambda block, _: block in stripe.leaves[:2])
    with pytest.raises(errors.NotFound, match=f"{cid}: .* do not have it; .* of its stripe can be read"):
        read(cluster[0], cid)


def put_together(machine, contents):
    """Return the status of each PUT, and the size of the largest batch."""
    def counted(ingest, batch):
        sizes.append(len(batch))
        return add(ingest, batch)

    sizes, add = [], CutBatch.add_contents
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(CutBatch, "add_contents", counted)
        running = [gevent.spawn(machine.s3, "PUT", f"/bkt/{key}", it) for key, it in enumerate(contents)]
        return [it.get().status for it in running], max(sizes)


@LAYOUTS
def test_each_object_of_a_batch_has_a_map_of_its_own_and_outlasts_the_others(folder, disks, code):
    cluster = start(folder, disks, cluster__parity=code)
    cluster.create_bucket("bkt")
    striped = leaves(6)
    store(cluster[0], striped, "file")
    contents = [*(leaves(1) for _ in range(5)), bytes(256 * KIB), striped[: 256 * KIB], striped[256 * KIB : 512 * KIB]]
    contents += contents
    statuses, largest = put_together(cluster[0], contents)
    assert set(statuses) == {200} and largest > 4
    for key, content in enumerate(contents):
        assert cluster[-1].s3("GET", f"/bkt/{key}").body == content
    cluster[0].ask("remove", "file")
    for key in set(range(len(contents))) - {3, 6}:
        assert cluster[0].s3("DELETE", f"/bkt/{key}").status == 204
    for _ in range(2):  # the whole copy of a leaf that is now cut goes only after the file's stripe
        collect(*cluster)
        cluster.settle()
    assert used(cluster) <= limit(code, 2 * 256 * KIB)
    for key in (3, 6):
        assert cluster[-1].s3("GET", f"/bkt/{key}").body == contents[key]


def test_without_enough_nodes_a_batch_has_replicas_until_it_can_be_cut(folder):
    a, _, c = cluster = start(folder, [0, 0, 0], cluster__parity="2+1")
    cluster.create_bucket("bkt")
    kill(cluster, c)
    statuses, largest = put_together(a, contents := [leaves(1) for _ in range(12)])
    assert set(statuses) == {200} and largest > 1
    for key in range(len(contents)):
        promise(cluster, a.ask("stat", f"s3://bkt/{key}").cid)
    c.start()
    cluster.settle()
    collect(*cluster)
    cluster.settle()
    assert used(cluster) <= limit("2+1", sum(map(len, contents)))
    assert [c.s3("GET", f"/bkt/{key}").body for key in range(len(contents))] == contents
