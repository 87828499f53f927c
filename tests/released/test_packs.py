"""The blocks that 0.8.0 wrote stay files until `disk upgrade`. It then refuses the disk, even with its old data_dir."""

import contextlib
import shutil

import pytest

from devtools.harness.checkout import VERSION_0_8, checkout, is_in_history
from devtools.harness.cluster import Cluster, wait_until
from tests.released.mixed import WAIT_S, own_cli, use


@pytest.mark.skipif(not is_in_history(VERSION_0_8), reason="git lacks that release")
def test_blocks_are_packed_only_after_the_command(tmp_path):
    def run(tree, name):
        use(node, tree)
        node.start()
        own_cli(node, "store", f"--name={name}", "-", input=name)
        names.append(name)
        assert [own_cli(node, "cat", it) for it in names] == names

    old, names = checkout(VERSION_0_8, tmp_path / "tree"), []
    (disk := tmp_path / "disk").mkdir()
    with contextlib.closing(Cluster(tmp_path, 1, storage__disks=str(disk))) as (node,):
        run(old, "first")
        assert node.stop() == 0
        shutil.copytree(node.data_dir, tmp_path / "backup")
        run(None, "second")
        assert len([*disk.glob("blocks/*/*")]) == 2
        node.cli("disk", "upgrade")
        wait_until(lambda: not any(disk.glob("blocks/*/*")), WAIT_S, "the blocks are packed")
        node.kill()
        run(None, "third")
        assert node.stop() == 0

        use(node, old)
        assert node.start(wait=False).process.wait(WAIT_S) and "written by a newer p2pfs (format 43" in node.log()
        shutil.rmtree(node.data_dir)
        (tmp_path / "backup").rename(node.data_dir)
        node.start(wait=False)
        wait_until(lambda: "written by a newer p2pfs (disk format 3)" in node.log(), WAIT_S, "the disk is refused")
