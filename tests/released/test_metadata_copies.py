"""The copies of the metadata that 23ca276 wrote, with no record of starts or options, are protected and restored."""

from pathlib import Path

import pytest

from devtools.harness.checkout import checkout, is_in_history
from devtools.harness.cluster import NODE, Cluster, clean_environment, run, wait_until
from devtools.harness.s3 import make_key
from p2pfs import errors
from p2pfs.metadata_copy.disk_copy import LEDGER
from tests.cluster.trouble.lost_data_dir import WAIT_S, add_disks, command, lose_data_dir
from tests.cluster.trouble.old_data_dir import back_up, put_back, run_as_printed
from tests.released.mixed import go_back, own_cli, s3, use

RELEASE = "23ca276"
pytestmark = [pytest.mark.slow, pytest.mark.skipif(not is_in_history(RELEASE), reason=f"git has no commit {RELEASE}")]


@pytest.mark.parametrize("accident", ["outdated", "lost"])
def test_copies_of_an_earlier_version(tmp_path: Path, accident: str) -> None:
    tree = checkout(RELEASE, tmp_path / "tree")
    cluster = Cluster(tmp_path, 1, cluster__replicas="2")
    node = cluster[0]
    del node.options["cluster.secret"]
    disks = add_disks(node, 2)
    use(node, tree)
    with cluster:
        make_key(node.control)
        # That version starts the journal of a new ledger up to a second later, and not at a stop.
        wait_until((node.data_dir / LEDGER).exists, WAIT_S, "the ledger has a journal to copy")
        backup = back_up(cluster, node)
        own_cli(node, "store", "--name=late", "-", input="late" * 1000)
        assert s3(node)("PUT", "/bucket").status == s3(node)("PUT", "/bucket/key", b"content").status == 200
        assert node.stop() == 0

        if accident == "outdated":
            put_back(node, backup)
            refused = command(node)
            assert refused.returncode == errors.Refused.exit_code
            run_as_printed(refused.stderr)
        else:
            lose_data_dir(node)
            done = run(NODE, "restore", f"--data={node.data_dir}", *map(str, disks), env=clean_environment())
            assert "Not recovered: the options" in done.stdout, done.stderr
            assert "Not recovered: the buckets" not in done.stdout
        for version in (None, tree, None):
            go_back(node, version) if version else use(node, None)
            node.start()
            assert own_cli(node, "cat", "late") == "late" * 1000 and s3(node)("GET", "/bucket/key").body == b"content"
            assert node.stop() == 0
