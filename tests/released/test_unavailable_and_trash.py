"""`gc --empty-trash` and the error Unavailable, while the other member and some clients run 0.9.0."""

import random
import subprocess
import sys
from pathlib import Path

import pytest

from devtools.harness.block_copies import block_copies
from devtools.harness.checkout import checkout, is_in_history
from devtools.harness.cluster import clean_environment, wait_until
from devtools.harness.processes import MIB
from p2pfs import Client, errors
from tests.released.mixed import MixedCluster, use
from tests.sim.nodes.clusters import PausingSource

RELEASE = "fb999b7c"


@pytest.mark.slow
def test_with_an_older_member_and_client(tmp_path: Path) -> None:
    if not is_in_history(RELEASE):
        pytest.skip(f"git has no commit {RELEASE}")
    tree = checkout(RELEASE, tmp_path / "release")
    new, old = cluster = MixedCluster(tmp_path / "mixed", 2, tree)
    use(new, None)
    with cluster:
        for name in ("Kept", "Gone"):
            (tmp_path / name).write_bytes(random.randbytes(3 * MIB))
            old.cli("store", str(tmp_path / name))
        old.cli("rm", "Gone")
        assert new.json("gc", "--empty-trash")[0]["collected_bytes"] > 3 * MIB
        assert not any(it.json("gc")[0]["held_up"] for it in cluster)

        def empty_trash() -> None:
            wait_until(lambda: new.json("gc", "--dry-run")[0]["waiting_bytes"] >= 8 * MIB, 30, "leaves have arrived")
            assert not new.json("gc", "--empty-trash")[0]["collected_bytes"]

        with Client(str(old.control)) as client:
            client.store(PausingSource(random.randbytes(32 * MIB), 30 * MIB, empty_trash), name="Running")

        new.stop()
        old.kill()
        for copy in block_copies(new.data_dir):
            copy.unlink()
        assert new.start().cli("cat", "Kept", check=False).returncode == errors.Unavailable.exit_code
        command = [sys.executable, str(tree / "bin/p2pfs-cli"), f"--node={new.control}", "cat", "Kept"]
        environment = clean_environment() | {"PYTHONPATH": str(tree)}
        done = subprocess.run(command, capture_output=True, text=True, env=environment, timeout=60, check=False)
        assert done.returncode == 1 and "'Kept' is unavailable now" in done.stderr
        old.start()
        cluster.wait_alive()
        new.cli("get", "Kept", str(tmp_path / "copy"))
        assert (tmp_path / "copy").read_bytes() == (tmp_path / "Kept").read_bytes()
