"""Before buckets existed, a pin could be named `s3://BUCKET/KEY`. Such names still work if there is no such bucket."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from devtools.harness.checkout import checkout, is_in_history
from devtools.harness.cluster import Cluster, Node
from p2pfs import errors
from p2pfs.buckets.rows import BucketInfo
from p2pfs.gateway.buckets.backend import Backend
from p2pfs.gateway.common.node_client import NodeClient as Gateway
from tests.released.mixed import own_cli, use

RELEASE = "2295955"
FILES = ("s3://bkt/key", "s3://removed/key", "s3://No Bucket", "s3://later/key")

pytestmark = pytest.mark.trouble


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    """A node of this version, with data stored by the release."""
    if not is_in_history(RELEASE):
        pytest.skip(f"git has no commit {RELEASE}")
    folder = tmp_path_factory.mktemp("pins")
    cluster = Cluster(folder, 1, cluster__replicas="1", cluster__write_quorum="1")
    node = cluster[0]
    (folder / "tree").mkdir()
    (folder / "tree/inside").write_text("inside")
    without = {name: node.options.pop(name) for name in ("gateway.listen", "s3.listen")}
    use(node, checkout(RELEASE, folder / "release"))
    try:
        node.start()
        for name in FILES:
            own_cli(node, "store", f"--name={name}", "-", input=name)
        own_cli(node, "store", "--name=s3://bkt/tree", str(folder / "tree"))
        node.stop()
        use(node, None)
        node.options |= without
        yield node.start()
    finally:
        cluster.close()


def test_pin_is_readable(node: Node, tmp_path: Path) -> None:
    for name in ("s3://bkt/key", "s3://No Bucket"):
        assert node.cli("cat", name).stdout == name
        assert node.json("stat", name)[0]["pins"] == [name]
    assert node.json("explain", "s3://bkt/key")[-1]["fewest"] == 1
    assert [row["name"] for row in node.json("ls", "s3://bkt/tree")] == ["inside"]
    assert node.cli("cat", "s3://bkt/tree/inside").stdout == "inside"
    node.cli("get", "s3://bkt/tree", "-o", str(tmp_path / "tree"))
    node.cli("export", "s3://bkt/key", "-o", str(tmp_path / "car"))
    assert (tmp_path / "tree/inside").read_text() == "inside"
    assert (tmp_path / "car").read_bytes().endswith(b"s3://bkt/key")


def test_pin_can_be_removed_restored_and_stored(node: Node) -> None:
    name = "s3://removed/key"
    node.cli("rm", name)
    assert f"p2pfs-cli restore {name}" in node.cli("cat", name, check=False).stderr
    node.cli("restore", name)
    assert node.cli("cat", name).stdout == name
    node.cli("rm", name)
    for text in ("second", "third"):
        node.cli("store", f"--name={name}", "--keep=1", "-", input=text)
        assert node.cli("cat", name).stdout == text
    node.cli("store", "--name=s3://removed/tomorrow", "-", input="a nightly job goes on")
    assert len(node.json("ls", "s3://removed/*")) == 2


@pytest.mark.parametrize("words", ["cat s3://bk/key", "ls s3://bk/key", "store --name=s3://bk/key -"])
def test_a_mistyped_bucket_stays_an_error(node: Node, words: str) -> None:
    done = node.cli(*words.split(), check=False)
    assert done.returncode == errors.NotFound.exit_code and "there is no bucket 'bk'" in done.stderr


def test_object_takes_precedence_once_bucket_exists(node: Node) -> None:
    name = "s3://later/key"
    cid = node.json("stat", name)[0]["cid"]
    with Gateway(str(node.control)) as gateway:
        Backend(gateway).create_bucket(BucketInfo("later", 0, 1))
    assert node.cli("rm", name, check=False).returncode == errors.NotFound.exit_code
    node.cli("store", f"--name={name}", "-", input="object")
    assert node.cli("cat", "later/key").stdout == node.cli("cat", name).stdout == "object"
    assert node.json("stat", cid)[0]["pins"] == [name]


def test_pin_is_readable_while_bucket_state_is_unknown(tmp_path: Path) -> None:
    with Cluster(tmp_path, 2, cluster__replicas="2", cluster__write_quorum="2") as cluster:
        one, other = cluster
        one.cli("store", "--name=plain", "-", input="text")
        one.cli("export", "plain", "-o", str(tmp_path / "car"))
        one.cli("import", str(tmp_path / "car"), "--name=s3://bkt/key")
        other.kill()
        assert one.cli("cat", "s3://bkt/key").stdout == "text"
        assert one.cli("cat", "s3://bkt/other", check=False).returncode == errors.Unavailable.exit_code
