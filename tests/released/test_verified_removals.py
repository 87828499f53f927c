"""A failing disk and a drain, while the other member runs 0.9.0."""

import random
from pathlib import Path

import pytest

from devtools.harness.block_copies import block_copies
from devtools.harness.checkout import checkout, is_in_history
from devtools.harness.cluster import wait_until
from devtools.harness.processes import MIB
from tests.released.mixed import WAIT_S, MixedCluster, use

RELEASE = "fb999b7c"


@pytest.mark.slow
def test_an_older_member_reports_a_failing_disk_and_takes_its_blocks(tmp_path: Path) -> None:
    if not is_in_history(RELEASE):
        pytest.skip(f"git has no commit {RELEASE}")
    new, old = cluster = MixedCluster(tmp_path / "mixed", 2, checkout(RELEASE, tmp_path / "release"))
    use(new, None)
    for node in cluster:
        node.options |= {"cluster.replicas": "1", "cluster.write_quorum": "1"}
    with cluster:
        (tmp_path / "Twice").write_bytes(random.randbytes(10 * MIB))
        new.cli("store", "--replicas=2", str(tmp_path / "Twice"))
        wait_until(lambda: len([*block_copies(old.data_dir)]) == len([*block_copies(new.data_dir)]), WAIT_S, "copies")
        for copy in block_copies(new.data_dir):
            copy.flip_bit(0)
        new.cli("scrub", "--wait", check=False)
        wait_until(lambda: "is failing" in old.cli("status", check=False).stdout, WAIT_S, "the old node reports it")

        (tmp_path / "Once").write_bytes(content := random.randbytes(20 * MIB))
        new.cli("store", str(tmp_path / "Once"))
        new.cli("rm", "Twice")
        new.cli("drain", "--wait")
        old.cli("get", "Once", str(tmp_path / "copy"))
        assert (tmp_path / "copy").read_bytes() == content
