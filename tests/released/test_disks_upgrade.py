"""Disks are added to, and upgraded in, the directories of old versions. Those then refuse what they would damage."""

import os
from pathlib import Path

import pytest

from devtools.harness.checkout import VERSION_0_9, checkout, is_in_history
from devtools.harness.cluster import Cluster, Node, free_port, wait_until
from devtools.harness.s3 import make_key
from p2pfs import Client, errors
from tests.cluster.trouble.lost_data_dir import add_disks, blocks, pins, store
from tests.released.mixed import WAIT_S, own_cli, s3, use

RELEASE = "e02f8ee"
pytestmark = [pytest.mark.slow, pytest.mark.skipif(not is_in_history(RELEASE), reason=f"git has no commit {RELEASE}")]


def files(folder: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def check_refused(node: Node, folder: Path, message: str) -> None:
    before = files(folder)
    node.options["node.data_dir"] = str(folder)
    node.log_path.unlink()
    node.start(wait=False)
    assert node.process is not None and node.process.wait(WAIT_S) == errors.Refused.exit_code
    assert message in node.log() and files(folder) == before


@pytest.mark.parametrize("has_bucket", [False, True], ids=["format-3", "format-4"])
def test_disks_are_added_in_place_and_prevent_a_downgrade(tmp_path: Path, has_bucket: bool) -> None:
    tree = checkout(RELEASE, tmp_path / "tree")
    cluster = Cluster(tmp_path, 1, cluster__replicas="2")
    node = cluster[0]
    node.options["s3.listen"] = f"127.0.0.1:{free_port()}"
    use(node, tree)
    with cluster:
        own_cli(node, "store", "--name=old", "-", input="old" * 1000)
        if has_bucket:
            make_key(node.control)
            assert s3(node)("PUT", "/bucket").status == s3(node)("PUT", "/bucket/key", b"content").status == 200
        assert node.stop() == 0
        stored = blocks([node.data_dir])

        use(node, None)
        disks = add_disks(node, 2)
        node.start()
        wait_until(
            lambda: not blocks([node.data_dir]) and all(blocks([it]) == stored for it in disks), WAIT_S, "blocks move"
        )
        store(node, "new")
        assert pins(node) == {"old", "new"}
        assert not has_bucket or s3(node)("GET", "/bucket/key").body == b"content"
        assert node.stop() == 0

        options = node.options
        node.options = {key: value for key, value in options.items() if not key.startswith("storage.disk")}
        use(node, tree)
        check_refused(node, node.data_dir, f"newer p2pfs (format {3 + has_bucket}")
        check_refused(node, disks[0], "has blocks and no file 'format'")
        use(node, None)
        check_refused(node, disks[0], "is a disk")


def test_disks_of_0_9_append_large_blocks_only_after_the_command(tmp_path: Path) -> None:
    def store() -> None:
        (path := tmp_path / f"file{len(contents)}").write_bytes(content := os.urandom(3_000_000))
        own_cli(node, "store", str(path))
        contents[path.name] = content

    def store_and_check() -> None:
        store()
        with Client(node.control) as client:
            assert all(b"".join(client.read(name)) == it for name, it in contents.items())

    def block_files() -> int:
        return sum(len([*it.glob("blocks/*/*")]) for it in disks)

    tree, contents = checkout(VERSION_0_9, tmp_path / "tree"), {}
    (node,) = cluster = Cluster(tmp_path, 1, cluster__replicas="2")
    disks = add_disks(node, 2)
    use(node, tree)
    with cluster:
        store()
        assert node.stop() == 0
        use(node, None)
        node.start()
        store_and_check()
        assert "disk upgrade" in node.cli("doctor", check=False).stdout
        assert block_files() == 2 * 3 * 2
        node.cli("disk", "upgrade")
        store_and_check()
        assert block_files() == 2 * 3 * 2
        assert node.stop() == 0
        use(node, tree)
        check_refused(node, node.data_dir, "newer p2pfs (format 43")
        assert all('"version": 3' in (it / "disk.json").read_text() for it in disks)
