"""A store that names the blocks of an earlier version, while that version is removed and collected."""

import random

import gevent
import pytest

from devtools.sim.cluster import HOUR_S, pass_time
from devtools.sim.gate import before
from p2pfs.client.upload.send_changes import ChangeStore
from p2pfs.content.upload import Upload
from p2pfs.transfers.reuse import Reuse
from tests.sim.nodes.clusters import leaves, read, start, stop, survival

MOMENTS = {
    "compared": (ChangeStore, "_send"), "before the copy": (Reuse, "copy"), "before the renewal": (Reuse, "_renew"),
    "renewed": (Upload, "finish"), "committing": (Upload, "committing"),
}


def store_from_afar(machine, source, **options):
    with machine.client(timeout_s=HOUR_S) as client:
        client._calls.pool.is_local = False
        return client.store(source, **options)


def write(source, files):
    source.mkdir(exist_ok=True)
    for name, data in files.items():
        (source / name).write_bytes(data)


def two_versions(folder, cluster):
    rng = random.Random(1)
    files = {
        "kept": leaves(4), "edited": rng.randbytes(1_500_000), **{f"small{it}": rng.randbytes(900) for it in range(5)}
    }
    write(folder / "tree", files)
    store_from_afar(cluster[1], folder / "tree")
    cluster.settle()
    write(folder / "tree", changed := {"edited": b"x" + files["edited"]})
    return files | changed


@pytest.mark.parametrize("parity", ["off", "2+1"])
@pytest.mark.parametrize("moment", MOMENTS)
def test_the_previous_version_is_collected_meanwhile(folder, parity, moment):
    def collect():
        if not reports:
            reports.append(None)
            gevent.sleep(30)
            b.ask("remove", "tree")
            reports[:] = [it.ask("gc", empty_trash=True) for it in cluster]

    a, b, c = cluster = start(folder, [0, 0, 0], cluster__parity=parity)
    files, reports = two_versions(folder, cluster), []
    before(*MOMENTS[moment], collect)
    stored = store_from_afar(a, folder / "tree")
    assert sum(it.collected_blocks for it in reports)
    assert (stored.sent_bytes < 20_000) == (moment in ("renewed", "committing"))
    pass_time(2 * 24 * HOUR_S)
    assert survival(cluster, stored.cid).nodes >= 1
    assert {name: read(c, f"tree/{name}") for name in files} == files


@pytest.mark.parametrize(("old", "new"), [("off", "2+1"), ("2+1", "off")])
def test_reused_blocks_have_the_new_redundancy_when_the_store_returns(folder, old, new):
    a, _, c = cluster = start(folder, [0, 0, 0], cluster__parity=old)
    files = two_versions(folder, cluster)
    stored = store_from_afar(a, folder / "tree", parity=new)
    assert stored.sent_bytes < 20_000 and (stored.coding or "off").startswith(new)
    assert survival(cluster, stored.cid).nodes >= 1
    stop(a)
    assert {name: read(c, f"tree/{name}") for name in files} == files


def test_the_only_holder_is_away(folder):
    a, b, c = cluster = start(folder, [0, 0, 0], cluster__replicas="1", cluster__write_quorum="1")
    files = two_versions(folder, cluster)
    before(ChangeStore, "_send", lambda: b.is_running and stop(b))
    stored = store_from_afar(a, folder / "tree")
    assert 20_000 < stored.sent_bytes < stored.size
    assert {name: read(c, f"tree/{name}") for name in files} == files


@pytest.mark.parametrize(("disks", "options"), [(5, {"parity": "2+3"}), (4, {"parity": "2+2"}), (3, {"replicas": 3})])
def test_a_single_machine_gives_reused_blocks_the_disks_of_sent_ones(folder, disks, options):
    (a,) = cluster = start(folder, [disks])
    for name, seed in (("reused", 1), ("sent", 2)):
        write(folder / name, {f"small{it}": random.Random(10 * seed + it).randbytes(900) for it in range(5)})
    store_from_afar(a, folder / "reused", parity="off")
    cluster.settle()
    survived = []
    for name in ("reused", "sent"):
        stored = store_from_afar(a, folder / name, **options)
        survived.append(survival(cluster, stored.cid).disks)
        assert bool(stored.sent_bytes) == (name == "sent")
    assert survived[0] == survived[1]
