"""Real nodes with erasure-coded content lose nodes and disks. A census of the disks checks what `status` says."""

from __future__ import annotations

import contextlib
import random
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from devtools.chaos.faults import damage
from devtools.harness.cluster import Cluster, Node, wait_until
from devtools.harness.disk_census import count_root
from devtools.harness.parity import StripeWatch, repair_read_bytes
from p2pfs import Client, errors
from p2pfs.core.ipld.cid import CID
from tests.cluster.trouble.disks import content
from tests.cluster.trouble.test_disks import await_state, blocks, configure, make_disks, pull

WAIT_S = 300
LEAF_BYTES = 256 * 1024
OPTIONS = {
    "cluster__parity": "4+2", "cluster__replicas": "2", "storage__disk_timeout": "60s", "storage__gc_grace": "4s",
}

pytestmark = pytest.mark.timeout(1200)


def store(node: Node, name: str, leaves: int) -> dict[CID, bytes]:
    (path := node.folder / name).write_bytes(data := random.Random(name).randbytes(leaves * LEAF_BYTES))
    with Client(str(node.control)) as client:
        return {client.store(path, chunker="fixed-256KiB").cid: data}


def assert_readable(node: Node, files: dict[CID, bytes]) -> None:
    assert [cid for cid, data in files.items() if content(node, cid) != data] == []


def test_one_machine_heals_two_lost_disks_and_names_the_pin_after_one_loss_too_many(tmp_path: Path) -> None:
    cluster, disks = Cluster(tmp_path, 1, **OPTIONS, repair__audit_interval="5s"), make_disks(tmp_path, 7)
    configure(node := cluster[0], disks)
    watch = StripeWatch(cluster, WAIT_S)
    with cluster:
        files = store(node, "film", 14)
        (root,), coded = files, watch.await_settled(disks=2, nodes=0)
        (map_block,) = coded.map_blocks

        def await_three_copies_of_root_and_map() -> None:
            def has_copies() -> bool:
                return all(len(watch.disks()[0].folders.get(it, ())) == 3 for it in (root.multihash, map_block))

            wait_until(has_copies, WAIT_S, "the root and the map have three copies")

        await_three_copies_of_root_and_map()
        (census,) = watch.disks()
        lost = [census.folders[root.multihash][0]]
        lost.append(next(it for it in census.folders[map_block] if it not in lost))
        for disk in lost:
            pull(disk)
        assert_readable(node, files)
        watch.await_settled(disks=1, nodes=0)  # six blocks on five disks
        await_three_copies_of_root_and_map()

        node.kill()
        (spare := tmp_path / "spare").mkdir()
        disks = [*(it for it in disks if it not in lost), spare]
        node.process = None
        configure(node, disks)
        assert_readable(node.start(), files)
        stripe = watch.await_settled(disks=2, nodes=0).stripes[0]
        (census,) = watch.disks()

        damage(census.blocks[stripe.parity[0]], "flip", random.Random(1))
        node.cli("scrub", "--wait", check=False)
        watch.await_settled(disks=2, nodes=0)
        (census,) = watch.disks()
        assert (census.bad, census.quarantined) == ([], 1)

        with cluster.frozen():
            for block in (*stripe.leaves[:2], stripe.parity[1]):
                census.blocks[block].unlink()
        node.cli("scrub", "--wait", check=False)
        wait_until(lambda: "film" in str(node.status()), WAIT_S, "status names the pin")
        assert node.status()["verdict"] == "lost"
        assert "film" in node.cli("status", check=False).stdout
        with pytest.raises(errors.NotFound):
            content(node, root)

        node.cli("rm", "film")
        wait_until(lambda: not blocks(*disks), WAIT_S, "everything is collected")
        wait_until(lambda: node.status()["verdict"] != "lost", WAIT_S, "nothing is reported as lost")
    assert "Traceback" not in node.log()


@contextlib.contextmanager
def reading_and_writing(node: Node, files: dict[CID, bytes]) -> Iterator[None]:
    """Read the files, and add a bounded number. A store may fail while a node dies; a read may not."""
    stop = threading.Event()

    def read() -> None:
        while not stop.wait(0.5):
            assert_readable(node, dict([random.choice(list(files.items()))]))

    def write() -> None:
        for _ in range(12):
            with contextlib.suppress(errors.TooFewNodes):
                files.update(store(node, f"file-{len(files)}", 8))
            if stop.wait(2):
                return

    with ThreadPoolExecutor(2) as threads:
        futures = [threads.submit(read), threads.submit(write)]
        try:
            yield
        finally:
            stop.set()
    for future in futures:
        future.result()


@pytest.mark.slow
def test_eight_nodes_in_use_lose_two_heal_and_lose_two_more(tmp_path: Path) -> None:
    with Cluster(tmp_path, 8, **OPTIONS, repair__out_after="8s") as cluster:
        watch, files = StripeWatch(cluster, WAIT_S), store(cluster[0], "first", 80)
        watch.await_settled(disks=2, nodes=2)
        with reading_and_writing(cluster[0], files):
            cluster[6].kill()
            cluster[7].kill()
            watch.await_settled(disks=2, nodes=2)
        coded = watch.await_settled(disks=2, nodes=2)
        assert len(files) > 1
        assert all(count_root(watch.disks(), cid).below(3, 6, coded.protected(2)) == 0 for cid in files)
        cluster[0].kill()
        cluster[1].kill()
        for node in cluster.running():
            assert_readable(node, files)
        watch.await_settled(disks=1, nodes=1)  # six blocks on four nodes
    assert [node.name for node in cluster if "Traceback" in node.log()] == []


@pytest.mark.slow
def test_repair_reads_a_stripe_once_when_two_nodes_go_out_one_after_the_other(tmp_path: Path) -> None:
    with Cluster(tmp_path, 8, **OPTIONS, repair__out_after="20s") as cluster:
        watch = StripeWatch(cluster, WAIT_S)
        store(cluster[0], "file", 160)
        stripes = watch.await_settled(disks=2, nodes=2).stripes
        before = repair_read_bytes(cluster.nodes[:6])
        for victim in cluster.nodes[6:]:
            victim.kill()
            wait_until(lambda it=victim: cluster[0].states()[it.name] == "dead", WAIT_S, "it is declared dead")
        watch.await_settled(disks=2, nodes=2)
        read_blocks = (repair_read_bytes(cluster.running()) - before) // LEAF_BYTES
        assert 0 < read_blocks <= 5 * len(stripes)  # k, and a few more where displaced blocks move


@pytest.mark.slow
def test_three_machines_survive_any_machine_or_two_disks_and_a_fourth_takes_its_share(tmp_path: Path) -> None:
    cluster, disks = Cluster(tmp_path, 4, **OPTIONS), make_disks(tmp_path, 8)
    for number, node in enumerate(cluster):
        configure(node, disks[2 * number : 2 * number + 2])
    *first, fourth = cluster
    watch = StripeWatch(cluster, WAIT_S)
    with contextlib.closing(cluster):
        for node in first:
            node.start()
        cluster.wait_alive()
        wait_until(lambda: first[0].cli("store", "-", "--name=probe", check=False).returncode == 0, WAIT_S, "6 disks")
        files = store(first[0], "file", 48)
        watch.await_settled(disks=2, nodes=1)  # the census has tried every machine and every two disks
        for number, node in enumerate(first):
            node.kill()
            assert_readable(first[number - 1], files)
            node.start()
            cluster.wait_alive()

        for disk in (disks[0], disks[3]):
            pull(disk)
        assert_readable(first[2], files)
        for node, disk in ((first[0], disks[0]), (first[1], disks[3])):
            await_state(node, disk, "missing")
            disk.rmdir()
            disk.with_suffix(".pulled").rename(disk)
        watch.await_settled(disks=2, nodes=1)

        fourth.start()
        cluster.wait_alive()
        wait_until(lambda: all(fourth.name in it.nodes for it in watch.count().stripes), WAIT_S, "it has its share")
        watch.await_settled(disks=2, nodes=1)
        assert_readable(fourth, files)
    assert [node.name for node in cluster if "Traceback" in node.log()] == []
