"""Freeing space at once: `gc --empty-trash`, and a `gc_grace` that is shortened and set back."""

import io

import gevent
import pytest

from devtools.sim.cluster import HOUR_S, pass_time, until
from devtools.sim.gate import before
from p2pfs import errors
from p2pfs.formats.ipld import car
from p2pfs.formats.ipld.cid import CID, RAW
from p2pfs.gateway.s3.handlers import multipart
from p2pfs.pins.snapshot import SnapshotBuilder
from tests.sim.nodes.blocks import delete
from tests.sim.nodes.buckets import SSE, get, put, with_bucket
from tests.sim.nodes.clusters import (
    LEAF_BYTES,
    PausingSource,
    block_of,
    blocks_of,
    boot,
    kill,
    layout,
    leaves,
    read,
    requests,
    restart,
    start,
    stop,
    store,
)
from tests.sim.nodes.uploads import DATA, put_in_parts

POLICIES = pytest.mark.parametrize("parity", ["off", "2+1"])


def with_trash(folder, parity, disks):
    """Return a cluster with the file `kept`, a removed file and a deleted object, and the blocks that have to stay."""
    cluster = start(folder, disks, cluster__parity=parity)
    a = cluster[0]
    cluster.create_bucket("bkt")
    store(a, leaves(4), "kept")
    cluster.settle()
    kept = stored_blocks(cluster)
    store(a, leaves(8), "gone")
    assert a.s3("PUT", "/bkt/gone", leaves(8)).status == 200
    cluster.settle()
    a.ask("remove", "gone")
    assert a.s3("DELETE", "/bkt/gone").status == 204
    gevent.sleep(1)
    return cluster, kept


def stored_blocks(cluster):
    return {block for _, block in layout(cluster)}


def assert_nothing_is_blocked(cluster):
    for machine in cluster:
        assert not machine.ask("gc").held_up
        assert "cannot be listed" not in str(machine.ask("can_stop").reasons)
    bay = str(next(iter(cluster[0].bays)))
    until(lambda: cluster[0].ask("drain_disk", bay).mode == "drained", "a disk is drained", 180)


@POLICIES
def test_a_grace_that_was_shortened_and_set_back_blocks_nothing(folder, parity):
    cluster, kept = with_trash(folder, parity, [4])
    (a,) = cluster
    a.options["storage.gc_grace"] = "0s"
    restart(a)
    until(lambda: not a.ask("gc").held_up and stored_blocks(cluster) == kept, "the trash is collected")
    del a.options["storage.gc_grace"]
    restart(a)
    assert_nothing_is_blocked(cluster)
    assert not list(a.ask("removed"))


@POLICIES
def test_removed_content_that_is_gone_blocks_nothing(folder, parity):
    """As after a version that did not record what it had collected."""
    cluster, kept = with_trash(folder, parity, [4])
    stop(*cluster)
    delete(cluster.drives, lambda block, _: block not in kept)
    boot(*cluster)
    assert_nothing_is_blocked(cluster)


def test_removed_content_whose_branch_is_on_an_absent_disk_stays_restorable(folder):
    (a,) = cluster = start(folder, [3], cluster__replicas="1")
    cid = store(a, content := leaves(9)).cid
    pass_time(25 * HOUR_S)
    a.ask("remove", "file")
    a.stop()
    drive = next(it for it in a.drives if cid.multihash in it.blocks)
    a.pull(drive)
    a.start()
    before = layout(cluster)
    assert str(cid) in a.ask("gc").held_up and layout(cluster) == before
    a.stop()
    a.insert(drive)
    a.start()
    a.ask("restore", "file")
    assert read(a, "file") == content


@POLICIES
def test_the_trash_is_emptied_once(folder, parity):
    cluster, kept = with_trash(folder, parity, [2, 2, 2])
    a, before = cluster[0], layout(cluster)
    dry = a.cli("--json", "gc", "--empty-trash", "--dry-run").json
    assert dry["collected_blocks"] and not a.ask("gc").collected_blocks and layout(cluster) == before
    assert a.cli("--json", "gc", "--empty-trash").json == dry | {"dry_run": False}
    for machine in cluster.machines[1:]:
        machine.cli("gc", "--empty-trash")
    assert stored_blocks(cluster) == kept and not list(a.ask("removed"))
    with pytest.raises(errors.NotFound, match=r"no pin has this name$"):  # and no offer to restore it
        read(a, "gone")
    restart(*cluster)
    cluster.settle()
    searches = requests("GETBLOCKS")
    assert not any(it.ask("gc").held_up for it in cluster) and requests("GETBLOCKS") == searches
    store(a, content := leaves(3), "later")
    a.ask("remove", "later")
    pass_time(HOUR_S)
    assert not any(it.ask("gc").collected_blocks for it in cluster)
    a.ask("restore", "later")
    assert read(a, "later") == content


def test_it_spares_only_the_blocks_of_the_last_lease_for_a_dead_member(folder):
    cluster, kept = with_trash(folder, "off", [0, 0, 0])
    a, _, c = cluster
    kill(cluster, c)
    assert not a.cli("--json", "gc", "--empty-trash").json["collected_blocks"]
    pass_time(HOUR_S)
    assert a.cli("--json", "gc", "--empty-trash").json["collected_blocks"] and a.system.blocks.keys() <= kept


def test_it_waits_for_a_dead_majority_and_then_forgets_the_request(folder):
    cluster, _ = with_trash(folder, "off", [0, 0, 0])
    a, b, c = cluster
    kill(cluster, b, c)
    assert "dead" in a.cli("--json", "gc", "--empty-trash", code=1).json["held_up"]
    b.start()
    c.start()
    cluster.settle()
    assert not a.ask("gc").collected_blocks and [it.name for it in a.ask("removed")] == ["gone"]


@POLICIES
def test_it_spares_a_running_store_that_counts_on_removed_blocks(folder, parity):
    def empty_trash():
        gevent.sleep(30)
        reports.extend(it.ask("gc", empty_trash=True) for it in cluster)

    a, b, _ = cluster = start(folder, [0, 0, 0], cluster__parity=parity)
    reports, content = [], leaves(12)
    store(b, content[: 6 * LEAF_BYTES], "gone")
    store(b, leaves(3), "other")
    cluster.settle()
    b.ask("remove", "gone"), b.ask("remove", "other")
    cid = a.ask("store", PausingSource(content, 10 * LEAF_BYTES, empty_trash), name="file").cid
    assert sum(it.collected_blocks for it in reports) and not any(it.held_up for it in reports)
    assert read(b, "file") == content and blocks_of(cluster, cid)


def test_it_spares_the_blocks_of_an_import_whose_rows_are_still_to_come(folder):
    (a,) = cluster = start(folder, [0])
    block = CID(RAW, block_of(DATA))
    a.ask("import_car", io.BytesIO(car.header([]) + car.frame(block, DATA) + DATA))
    gevent.sleep(10)
    assert not a.ask("gc", empty_trash=True).collected_blocks
    gevent.sleep(120)
    assert a.ask("gc", empty_trash=True).collected_blocks == 1 and not layout(cluster)


def empty_everywhere(cluster):
    return [it.ask("gc", empty_trash=True) for it in cluster.running]


@POLICIES
@pytest.mark.parametrize("skew_s", [0, -50, 50])
def test_it_spares_the_parts_of_an_upload_that_removed_content_has_too(folder, parity, skew_s):
    a, b, _ = cluster = with_bucket(folder, [0, 0, 0], cluster__parity=parity)
    b.host.skew_s, parts = skew_s, [leaves(20), leaves(3)]
    for number, part in enumerate([*parts, b"".join(parts)]):
        put(a, "gone", part)
        store(b, part, f"gone-{number}"), b.ask("remove", f"gone-{number}")
    assert a.s3("DELETE", "/bkt/gone").status == 204
    for method in ("_resolve_parts", "_check_size"):
        before(multipart, method, lambda: (gevent.sleep(8), empty_everywhere(cluster)))
    put_in_parts(b, "object", parts)
    empty_everywhere(cluster)
    cluster.settle()
    assert all(get(it, "object") == b"".join(parts) for it in cluster)


@POLICIES
def test_a_snapshot_keeps_an_object_that_is_deleted_while_it_is_taken(folder, parity):
    def delete_for_good():
        assert b.s3("DELETE", "/bkt/photo").status == 204
        gevent.sleep(1)
        empty_everywhere(cluster)

    a, b, _ = cluster = with_bucket(folder, [0, 0, 0], cluster__parity=parity)
    put(a, "photo", content := leaves(6))
    cluster.settle()
    before(SnapshotBuilder, "finish", delete_for_good)
    assert read(b, f"{a.ask('snapshot', 'bkt').name}/photo") == content


def test_a_rename_keeps_a_version_that_is_removed_meanwhile(folder):
    def remove_for_good():
        b.ask("remove", "file")
        gevent.sleep(1)
        empty_everywhere(cluster)

    a, b, _ = cluster = start(folder, [0, 0, 0])
    store(a, content := leaves(6))
    cluster.settle()
    before(a.engine.catalog, "superseding", remove_for_good)
    with pytest.raises(errors.Refused, match="both names stay"):
        a.ask("rename", "file", "new")
    assert read(b, "new") == content


def test_it_waits_for_the_other_side_of_a_partition(folder):
    cluster, _ = with_trash(folder, "off", [0, 0, 0])
    a, b, c = cluster
    with cluster.partition([a]):
        b.ask("restore", "gone")
        blocks = layout(cluster)
        assert a.ask("gc", empty_trash=True).held_up and layout(cluster) >= blocks
    cluster.settle()
    empty_everywhere(cluster)
    assert all(read(it, "gone") for it in (a, c))


@pytest.mark.parametrize("skew_s", [-50, 50, 3 * HOUR_S])
def test_what_is_removed_afterwards_can_be_restored_whatever_the_clocks_say(folder, skew_s):
    a, b, _ = cluster = start(folder, [0, 0, 0])
    store(a, content := leaves(6))
    cluster.settle()
    a.host.skew_s = skew_s
    gevent.sleep(20)
    empty_everywhere(cluster)
    b.ask("remove", "file")
    gevent.sleep(5)
    assert not any(it.ask("gc").collected_blocks for it in cluster)
    a.ask("restore", "file")
    assert read(b, "file") == content


def test_a_dry_run_gives_up_nothing(folder):
    cluster, _ = with_trash(folder, "2+1", [0, 0, 0])
    blocks = layout(cluster)
    assert all(it.ask("gc", empty_trash=True, dry_run=True).collected_blocks for it in cluster)
    pass_time(HOUR_S)
    restart(*cluster)
    cluster.settle()
    assert not any(it.ask("gc").collected_blocks for it in cluster) and layout(cluster) == blocks
    cluster[0].ask("restore", "gone")


@pytest.mark.parametrize("is_coded", [False, True])
def test_an_encrypted_part_that_is_sent_again_during_the_completion(folder, is_coded):
    """It keeps its ETag and gets other blocks, so that nothing names those which the completion has borrowed."""
    def send_again():
        assert node.s3("PUT", "/bkt/key", data, part).headers["etag"] == etag
        gevent.sleep(2)
        node.cli("gc", "--empty-trash")

    (node,) = with_bucket(folder, [4], cluster__parity="2+2") if is_coded else with_bucket(folder, [0])
    (id,) = node.s3("POST", "/bkt/key", query={"uploads": ""}, headers=SSE).texts("}UploadId")
    data, part = leaves(3), {"uploadId": id, "partNumber": "1"}
    etag = node.s3("PUT", "/bkt/key", data, part).headers["etag"]
    gevent.sleep(30)
    before(node.engine.proposer, "commit", send_again)
    listed = f"<Part><PartNumber>1</PartNumber><ETag>{etag}</ETag></Part>"
    body = f"<CompleteMultipartUpload>{listed}</CompleteMultipartUpload>".encode()
    statuses = [node.s3("POST", "/bkt/key", body, {"uploadId": id}).status for _ in range(2)]
    assert get(node, "key") == data
    assert statuses == [503, 200]
