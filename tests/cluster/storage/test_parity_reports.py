"""What the commands and the HTTP API say about content with parity."""

import io
import json
import random
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from devtools.harness.cluster import Cluster, Node, free_port, wait_until
from devtools.harness.s3 import make_key
from p2pfs import Client, errors
from p2pfs.cli.commands.ls import table
from p2pfs.cli.commands.status import status_lines
from p2pfs.client import Status
from tests.cluster.buckets import boto

MIB = 2**20
TWO_DISKS = "the loss of any 2 disks, but not of a whole node"

pytestmark = pytest.mark.trouble


def machine(folder: Path, disks: int, **options: str) -> Cluster:
    cluster = Cluster(folder, 1, cluster__parity="4+2", storage__disk_timeout="60s", **options)
    paths = [folder / f"disk-{number}" for number in range(disks)]
    for path in paths:
        path.mkdir()
    cluster[0].options["storage.disks"] = ",".join(map(str, paths))
    return cluster


def content(seed: int, size: int) -> io.BytesIO:
    return io.BytesIO(random.Random(seed).randbytes(size))


def settled(client: Client, condition: Callable[[Status], object]) -> Status:
    def check() -> Status | None:
        status = client.status()
        return status if status.audit and status.audit.is_current and condition(status) else None

    status: Status = wait_until(check, 180, "the audit has counted the stripes")
    return status


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    listeners = {"gateway__listen": "127.0.0.1:0", "s3__listen": f"127.0.0.1:{free_port()}"}
    with machine(tmp_path_factory.mktemp("parity"), 6, **listeners) as cluster:
        yield cluster[0]


def test_explain_stat_and_ls_of_a_directory(node: Node, tmp_path: Path) -> None:
    for seed, (name, size) in enumerate({"a": 3 * MIB, "b": MIB, "small": 100}.items()):
        (tmp_path / name).write_bytes(content(seed, size).read())
    (receipt,) = node.json("store", "--name=tree", "--parity=4+2", str(tmp_path))
    assert receipt["coding"].startswith("4+2,") and receipt["survives"]["disks"] == 2
    with Client(node.control) as client:
        explained = client.explain("tree/b")
        (leaf,) = explained
        assert leaf.stripe and [it.kind for it in leaf.stripe.blocks] == ["leaf"] * 4 + ["parity"] * 2
        assert len({copy.disk for block in leaf.stripe.blocks for copy in block.copies}) == 6
        assert (leaf.missing, explained.end.stored_bytes) == (0, 1.5 * MIB)
        assert "parity 4+2" in "".join(table(iter(client.names(pattern="tree")), 80))
    text = node.cli("explain", "tree").stdout
    assert text.count("stripe 1, parity 4+2") == 1 and text.count("  parity  ") == 2
    assert f"(1.50 times); it survives {TWO_DISKS}" in text
    assert f"policy   parity 4+2\nspace    6.00 MiB (1.50 times)\nsafety   it survives {TWO_DISKS}" in node.cli(
        "stat", "tree"
    ).stdout


def test_status_and_df_describe_the_policy(node: Node) -> None:
    with Client(node.control) as client:
        client.store(content(10, 2 * MIB), name="weaker", parity="2+1")
        status = settled(client, lambda it: it.stripes and it.stripes.survival and it.stripes.survival.disks == 1)
        room = client.room()
    text = "\n".join(status_lines(status, 0))
    assert f"4+2: new large content takes 1.5 times its size, and survives {TWO_DISKS}" in text
    assert "it survives the loss of any 1 disk" in text and "no spare disk" in text
    assert not status.scarce_pins and not status.shortage
    assert room.fits == pytest.approx(room.free / 1.5, rel=0.05)
    assert "more with parity 4+2 (small files get 3 replicas)" in node.cli("df").stdout


def test_streams_encryption_and_http(node: Node) -> None:
    with Client(node.control) as client:
        stored = client.store(content(20, 2 * MIB), parity="3+2", encrypt=True)
        assert stored.link and stored.coding and stored.coding.startswith("3+2,")
        assert client.stat(stored.link).coding == stored.coding
        assert client.store(content(21, 10), parity="off").coding is None
        with pytest.raises(errors.UsageError, match="either replicas or parity"):
            client.store(content(21, 10), parity="4+2", replicas=2)
        grant = client.token(role="store", expires_s=3600)
    request = urllib.request.Request(
        f"{grant.url}api/v1/files/web?parity=2+2", content(22, 2 * MIB).read(), method="PUT",
        headers={"Authorization": f"Bearer {grant.token}", "Content-Type": "application/octet-stream"},
    )
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=120) as response:
        assert json.load(response)["coding"].startswith("2+2,")


def test_explain_and_stat_of_an_object(node: Node) -> None:
    make_key(node.control)
    boto(node).create_bucket(Bucket="videos")
    with Client(node.control) as client:
        client.store(content(25, 4 * MIB), name="s3://videos/film")
    assert "policy   parity 4+2\n" in node.cli("stat", "s3://videos/film").stdout
    *_, end = node.json("explain", "s3://videos/film")
    assert (end["stripes"]["stripes"], end["survives"]["disks"], end["below_wanted"]) == (1, 2, 0)


def test_a_leaf_on_a_dead_node_is_not_lost_while_its_stripe_can_be_read(tmp_path: Path) -> None:
    options = {"cluster__parity": "2+1", "repair__out_after": "1h", "storage__disk_timeout": "60s"}
    with Cluster(tmp_path, 3, **options) as cluster, Client(cluster[0].control) as client:
        client.store(content(30, 2 * MIB), name="file")
        settled(client, lambda it: it.stripes and it.stripes.stripes)
        holders = {name for row in client.explain("file") if row.stripe for name in row.holders}
        victim = next(node for node in cluster if node is not cluster[0] and node.name in holders)
        victim.kill()
        wait_until(lambda: client.status().members.get("dead"), 180, "the node is dead")
        status = settled(client, lambda it: it.stripes and it.stripes.at_risk and it.time_to_go_s)
        assert status.left_bytes and status.time_to_go_s and status.time_to_go_s > 600  # repair waits for out_after
        assert not status.shortage and status.parity and status.parity.survives is None
        (survivor,) = (node for node in cluster.running() if node is not cluster[0])
        with Client(survivor.control) as other:
            assert 'p2pfs_stripes{state="at-risk"} 1.0' in client.metrics() + other.metrics()
        result = cluster[0].cli("explain", "file", check=False)
        assert result.returncode == 1 and "1 weakened; 0 blocks lost" in result.stdout
        assert f"on nobody; owner {victim.name}" in result.stdout and f"bring back {victim.name}" in result.stdout


def test_a_code_that_is_too_wide_is_explained(tmp_path: Path) -> None:
    (file := tmp_path / "file").write_bytes(content(40, 2 * MIB).read())
    with machine(tmp_path, 4) as cluster:
        node = cluster[0]
        assert "it got replicas and is converted later" in node.cli("store", str(file)).stderr
        assert "waiting for conversion to parity 4+2" in node.cli("stat", "file").stdout
        assert any("needs 6 disks" in it and "use parity 2+2" in it for it in node.status()["reasons"])
        assert "so new content gets replicas," in str(node.status()["reasons"])  # fewer than M+1 may be possible
        assert "! parity 4+2 needs 6 disks" in node.cli("doctor", check=False).stdout
        assert "more with 3 replicas" in node.cli("df").stdout
