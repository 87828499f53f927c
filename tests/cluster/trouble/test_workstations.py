"""A lab on real nodes: servers, and workstations that are switched off, suspended or given another address."""

import collections
import os
import random
import shutil

import pytest

from devtools.harness.cluster import Cluster, Node, free_port, frozen, wait_until
from devtools.harness.disk_census import DiskCensus
from devtools.harness.network import Network
from devtools.harness.processes import run
from devtools.harness.s3 import make_key
from p2pfs import Client
from tests.cluster import buckets

pytestmark = pytest.mark.slow

MIB = 1024 * 1024


def store(node, name):
    path = node.folder / name
    path.write_bytes(content := random.Random(name).randbytes(12 * MIB))
    node.cli("store", str(path))
    return content


def read(node, name):
    with Client(str(node.control)) as client:
        return b"".join(client.read(name))


def await_healthy(*nodes):
    for node in nodes:
        wait_until(lambda node=node: node.status()["verdict"] == "healthy", 120, f"{node.name} is healthy")


def await_away(servers, desks):
    for node in servers:
        wait_until(lambda node=node: all(node.states()[it.name] == "away" for it in desks), 120, "they are away")


def layout(nodes):
    return {(it.name, block) for it in nodes for block in DiskCensus().disk(it.data_dir).blocks}


def settled_layout(cluster):
    """A copy that stood in for a slow member is removed some time after the cluster is healthy."""
    def without_surplus():
        found = layout(cluster)
        return {*collections.Counter(block for _, block in found).values()} == {2, len(cluster.nodes)} and found

    await_healthy(*cluster)
    return wait_until(without_surplus, 120, "each leaf has two copies, and each branch one on every member")


def test_three_servers_do_without_four_workstations(tmp_path):
    cluster = Cluster(tmp_path, 7, cluster__replicas="2", storage__gc_grace="1s", repair__out_after="5s")
    servers, desks = cluster.nodes[:3], cluster.nodes[3:]
    servers[0].options["s3.listen"] = f"127.0.0.1:{free_port()}"
    for desk in desks:
        desk.options["node.always_on"] = "no"
    with cluster:
        make_key(servers[0].control)
        s3 = buckets.boto(servers[0])
        s3.create_bucket(Bucket="lab")
        s3.put_object(Bucket="lab", Key="day", Body=(content := random.Random(1).randbytes(8 * MIB)))
        kept = store(desks[0], "kept")
        stays = settled_layout(cluster)
        store(desks[1], "removed")
        evening = settled_layout(cluster)
        assert {name for name, _ in stays} == {it.name for it in cluster}, "all hold something"

        for desk in desks[:2]:
            desk.kill()
        with frozen(*desks[2:]):
            await_away(servers, desks)
            await_healthy(*servers)
            assert servers[1].cli("status").returncode == 0
            assert read(servers[2], "kept") == kept and buckets.read(s3, "lab", "day") == content
            assert layout(cluster) == evening

            servers[0].cli("rm", "removed")

            def is_freed():
                return all(it.cli("gc", check=False).returncode == 0 for it in servers) and layout(servers) <= stays

            wait_until(is_freed, 300, "the servers free the removed file")
            s3.put_object(Bucket="lab", Key="night", Body=content[::-1])
            at_night = store(servers[1], "night")
        for desk in desks[:2]:
            desk.start()
        cluster.wait_alive()
        await_healthy(*cluster)
        assert stays <= layout(cluster)
        assert all(read(it, "night") == at_night for it in desks)
        assert buckets.read(s3, "lab", "night") == content[::-1]


@pytest.mark.skipif(os.geteuid() != 0 or not shutil.which("ip"), reason="network namespaces take root, and ip")
def test_a_workstation_that_wakes_at_another_address_takes_part_again(tmp_path):
    server, desk = (Node(tmp_path, name, {"storage.reserve_free": "0"}) for name in ("server", "desk"))
    server.options |= {"node.listen": f"{Network.ip(0)}:4801", "cluster.replicas": "2"}
    del desk.options["node.listen"]
    with Network(2) as network:
        server.prefix, desk.prefix = network.inside(0), network.inside(1)
        try:
            assert server.make("init").returncode == 0
            token = server.start().json("invite")[0]["token"]
            assert desk.make("join", "--part-time", token).returncode == 0
            desk.start()
            wait_until(lambda: "desk" in server.sees_alive(), 60, "they meet")
            with frozen(desk):
                await_away([server], [desk])
                content = store(server, "night")
                run("ip", "-n", network.names[1], "addr", "flush", "dev", "eth0")
                run("ip", "-n", network.names[1], "addr", "add", f"{network.ip(7)}/24", "dev", "eth0")

            def blocks(node):
                return {block for _, block in layout([node])}

            wait_until(lambda: blocks(desk) == blocks(server), 120, "it catches up")
            # It can fetch blocks before it has told the server of its new address.
            wait_until(lambda: f"{network.ip(7)}:4801" in server.cli("peers").stdout, 60, "its address is known")
            await_healthy(server, desk)
            server.kill()
            with Client(desk.control, offline=True) as client:
                assert b"".join(client.read("night")) == content
        finally:
            server.kill()
            desk.kill()
