"""Three nodes that use a released format are stopped, upgraded and started, and all content is readable."""

import random
from pathlib import Path

import pytest

from devtools.harness.block_copies import block_copies
from devtools.harness.checkout import VERSION_0_9, VERSION_0_10, checkout, is_in_history
from devtools.harness.cluster import Cluster, Node, free_port, wait_until
from devtools.harness.s3 import make_key
from p2pfs import Client
from tests.released.mixed import WAIT_S, own_cli, s3, upgrade_all, use

RELEASES = {
    "2295955": "",  # data directory 1, catalog 1
    "e02f8ee": "buckets",  # data directory 2, ledger 1
    "fe42c27": "buckets",  # ledger 2
    "44dd3dc": "buckets disks",  # data directory 3 and 4
    "ed5b93e": "buckets disks parity",  # data directory 5 to 8, stripe maps
    "e1df8b9": "buckets disks parity encryption",  # master keys, encrypted objects
    "7a3719f": "buckets disks parity encryption",  # the last of 0.2: gaps, starts.jsonl, indexes, copies of metadata
    "f0f7a4e": "buckets disks parity encryption",  # the last without packs: block index 1, the write-ahead log
    "5b7d594": "buckets disks parity encryption",  # data directory 9 to 16, packs, and no cut leaves
    VERSION_0_9: "buckets disks parity encryption cuts",  # data directory 17 to 32, block index 2
    VERSION_0_10: "buckets disks parity encryption cuts large-records",  # data directory 41 to 64, block index 3
}
"""What is used with each release. A new format in docs/internals/STORE.md needs a row."""
pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


def old_cluster(folder: Path, tree: Path, uses: str) -> Cluster:
    cluster = Cluster(folder, 3, cluster__replicas="2", cluster__write_quorum="2")
    known = (tree / "conf/node.ini").read_text()
    for node in cluster:
        use(node, tree)
        if "[gateway]" not in known:
            del node.options["gateway.listen"]
        del node.options["s3.listen"]
        if "buckets" in uses:
            node.options["s3.listen"] = f"127.0.0.1:{free_port()}"
        if "disks" in uses:
            disks = [folder / f"{node.name}-disk-{number}" for number in range(2)]
            for disk in disks:
                disk.mkdir()
            node.options["storage.disks"] = ",".join(map(str, disks))
        if "parity" in uses:
            node.options["cluster.parity"] = "2+1"
    return cluster


@pytest.mark.parametrize("release", RELEASES)
def test_content_is_readable_after_the_upgrade(release: str, tmp_path: Path) -> None:
    if not is_in_history(release):
        pytest.skip(f"git has no commit {release}")
    uses, stored = RELEASES[release], {}
    headers = {"x-amz-server-side-encryption": "AES256"} if "encryption" in uses else {}

    def write(node: Node) -> None:
        name, data = f"file-{len(stored)}", random.Random(len(stored)).randbytes(2_800_000)
        (tmp_path / name).write_bytes(data)
        own_cli(node, "store", str(tmp_path / name))
        if "buckets" in uses:  # an election may be under way
            wait_until(lambda: s3(node)("PUT", f"/bucket/{name}", data, headers=headers).status == 200, WAIT_S, "a PUT")
        stored[name] = data

    def read_all(node: Node) -> None:
        with Client(str(node.control)) as client:
            for name, data in stored.items():
                assert b"".join(client.read(name)) == data, (node.name, name)
                assert "buckets" not in uses or s3(node)("GET", f"/bucket/{name}").body == data, (node.name, name)

    with old_cluster(tmp_path, checkout(release, tmp_path / "tree"), uses) as cluster:
        if "buckets" in uses:
            make_key(cluster[0].control)
            assert s3(cluster[0])("PUT", "/bucket").status == 200
        for node in cluster:
            write(node)
        for number, node in enumerate([*cluster, *cluster]):
            own_cli(node, "store", "--name=versions", "-", input=str(number))
        upgrade_all(cluster)
        for node in cluster:
            with Client(node.control) as client:
                versions = list(client.versions("versions"))
                assert b"".join(piece for it in versions for piece in client.read(it.cid)) == b"543210"
        for node in cluster:
            write(node)
            read_all(node)
        cluster[0].cli("disk", "upgrade")
        if "parity" in uses:
            changed = cluster[0].json("convert", "--parity=2+1", "--wait", timeout=WAIT_S)[-1]["changed"]
            assert bool(changed) == ("cuts" not in uses), "it cuts the leaves that the release could not"
        folders = [it.parent for it in tmp_path.glob("*/blocks")]
        wait_until(lambda: all(it.header or it.size > 65536 for it in block_copies(*folders)), WAIT_S, "all is packed")
        for node in cluster:
            read_all(node)
            node.cli("audit", "--wait")
        wait_until(lambda: all(it.status()["verdict"] == "healthy" for it in cluster), WAIT_S, "all are healthy")
        assert any(tmp_path.glob("*-disk-*/blocks/*/*")) == ("disks" in uses and "large-records" not in uses)
        assert bool(cluster[0].status()["stripes"]["stripes"]) == ("parity" in uses)
