"""A stripe map is lost with the disks. Whichever way the content comes back, `status` must stop saying `lost`."""

import dataclasses
import io
from types import SimpleNamespace

import pytest

from devtools.sim.cluster import until
from tests.sim.nodes.blocks import delete
from tests.sim.nodes.clusters import LEAF_BYTES, await_disk, leaves, read, start, store, stripes_of, verdict

TAGS = b"<Tagging><TagSet><Tag><Key>a</Key><Value>b</Value></Tag></TagSet></Tagging>"


def lose(cluster, *which):
    """Delete blocks while all nodes are stopped."""
    for machine in cluster:
        machine.stop()
    delete(cluster.drives, *which)
    for machine in cluster:
        machine.start()


def await_healthy(machine):
    def is_done():
        status = machine.ask("status")
        return status.verdict == "healthy" and status.audit.is_current and "converting" not in str(status.reasons)

    machine.ask("audit", wait=True)
    until(is_done, "the node is healthy", 180)


@pytest.mark.parametrize("way", ["s3 import", "store as replicas", "import under another name", "fewer disks"])
def test_content_that_comes_back_is_not_lost(folder, way):
    (a,) = cluster = start(folder, [3], cluster__parity="2+1")
    name, content, car = "s3://bkt/film" if way == "s3 import" else "film", leaves(4), io.BytesIO()
    cluster.create_bucket("bkt")
    store(a, content, name)
    a.ask("export_buckets", folder / "backup")
    a.ask("export_car", name, car)
    a.options["cluster.parity"] = "2+1" if way == "fewer disks" else "off"  # the same map is not written again
    lose(cluster)
    a.ask("audit", wait=True)
    until(lambda: verdict(a) == "lost", "the loss is reported")
    if way == "fewer disks":
        bay, _ = a.bays.popitem()
        a.reload()
        await_disk(a, bay, "missing")
        a.ask("forget_disk", str(bay))
        store(a, content, name)
        until(lambda: verdict(a) == "healthy", "it has replicas for now", 180)
    else:
        {
            "s3": lambda: a.ask("import_buckets", folder / "backup"),
            "store": lambda: store(a, content, name, replicas=2),
            "import": lambda: a.ask("import_car", io.BytesIO(car.getvalue()), name="other"),
        }[way.split()[0]]()
        await_healthy(a)
    assert read(a, name) == content


@pytest.mark.parametrize("command", ["convert", "restore"])
def test_a_lost_map_of_complete_content_is_replaced(folder, command):
    (a,) = cluster = start(folder, [3], cluster__parity="2+1")
    stripe, _ = stripes_of(cluster, store(a, leaves(4)).cid)
    cluster.settle()
    if command == "restore":
        a.ask("remove", "file")
    lose(cluster, lambda block, _: block == stripe.map_block)
    a.ask("restore", "file") if command == "restore" else a.ask("convert", replicas=2, wait=True)
    await_healthy(a)


def test_a_lost_map_of_an_uploaded_part_is_replaced(folder):
    a, _, _ = cluster = start(folder, [0, 0, 0], cluster__parity="2+1")
    cluster.create_bucket("bkt")
    upload = {"uploadId": a.s3("POST", "/bkt/film", query={"uploads": ""}).texts("UploadId")[0]}
    etag = a.s3("PUT", "/bkt/film", content := leaves(16), {**upload, "partNumber": "1"}).headers["ETag"]
    maps = {block for it in cluster.drives for block in it.blocks if it.read(block).startswith(b'{"code"')}
    lose(cluster, lambda block, _: block in maps)
    await_healthy(a)
    until(lambda: not a.ask("gc").held_up, "the old map holds nothing up", 180)
    parts = f"<CompleteMultipartUpload><Part><PartNumber>1</PartNumber><ETag>{etag}</ETag></Part>"
    assert a.s3("POST", "/bkt/film", f"{parts}</CompleteMultipartUpload>".encode(), upload).outcome == (200, "")
    await_healthy(a)
    assert a.s3("GET", "/bkt/film").body == content


@pytest.mark.parametrize("smallest_lost", [0, LEAF_BYTES], ids=["maps too", "only stripes"])
@pytest.mark.trouble
def test_an_import_restores_retagged_objects_and_their_copies_on_three_nodes(folder, smallest_lost):
    a, _, _ = cluster = start(folder, [0, 0, 0], cluster__parity="2+1")
    cluster.create_bucket("bkt")
    assert a.s3("PUT", "/bkt/film", content := leaves(16)).status == 200
    a.ask("export_buckets", folder / "backup")
    assert a.s3("PUT", "/bkt/film", TAGS, {"tagging": ""}).status == 200
    assert a.s3("PUT", "/bkt/copy", headers={"x-amz-copy-source": "bkt/film"}).outcome == (200, "")
    a.ask("snapshot", "bkt")
    lose(cluster, lambda _, size: size >= smallest_lost)
    until(lambda: verdict(a) == "lost", "the loss is reported", 180)
    if not smallest_lost:  # the backup does not have its directory
        a.ask("remove", "bkt@*", patterns=True)
    assert a.ask("import_buckets", folder / "backup").kept == 1
    assert a.s3("GET", "/bkt/film").body == a.s3("GET", "/bkt/copy").body == content
    await_healthy(a)


@pytest.mark.parametrize("late", [4, 3], ids=["the map and the root", "a stripe"])
def test_a_loss_that_was_counted_without_some_disks_ends_with_their_return(folder, late):
    """However late the audit counts again, and no map is replaced on the strength of its old count."""
    (a,) = cluster = start(folder, [4], cluster__parity="2+2")
    store(a, leaves(2))
    cluster.settle()
    (pin,), drives = a.ask("pins"), a.drives[1 : 1 + late]
    a.stop()
    for drive in drives:
        a.pull(drive)
    a.start()
    engine, disks = a.engine, a.engine.disk_manager.disks
    shown = "at-risk" if late == 4 else "lost"  # without any disk, status does not take the audit's word
    until(lambda: engine.audit.lost_pins and engine.audit.is_current and verdict(a) == shown, "it is reported")
    lost = engine.audit.lost_pins
    for worker in (it for it in a.subjects.workers if it.name in ("audit", "stripe-audit", "disks", "conversion")):
        a.call(worker._group.close)
    for drive in drives:
        a.insert(drive)
    until(lambda: a.call(disks.check) or not disks.unavailable(), "the disks are back")
    a.call(a.subjects.map_renewal.renew_maps)
    status = a.ask("status")
    assert a.ask("pins")[0].coding == pin.coding and status.verdict == "at-risk" and not status.lost_pins
    outdated = dataclasses.replace(a.subjects.map_renewal, audit=SimpleNamespace(lost_pins=lost, is_current=True))
    a.call(outdated.renew_maps)
    assert a.ask("pins")[0].coding == pin.coding
