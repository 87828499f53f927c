"""No master key is made beside version 0.1, and `status` reports a member that goes back to it afterwards."""

from __future__ import annotations

from pathlib import Path

import pytest

from devtools.harness.checkout import checkout, is_in_history
from devtools.harness.cluster import wait_until
from devtools.harness.raft import reasons
from devtools.harness.s3 import make_key
from tests.released.mixed import WAIT_S, MixedCluster, use

RELEASE = "0f0efe92"


@pytest.mark.slow
def test_an_older_member_is_reported(tmp_path: Path) -> None:
    if not is_in_history(RELEASE):
        pytest.skip(f"git has no commit {RELEASE}")
    release = checkout(RELEASE, tmp_path / "release")
    cluster = MixedCluster(tmp_path, 2, release)
    first, second = cluster

    def restart(tree: Path | None) -> None:
        second.stop()
        use(second, tree)
        second.start()

    use(first, None)
    with cluster:
        make_key(first.control)
        assert "upgrade node-b" in first.cli("s3", "kms", "new", "app", check=False).stderr
        restart(None)
        wait_until(lambda: not first.cli("s3", "kms", "new", "app", check=False).returncode, WAIT_S, "a key is made")
        restart(release)
        wait_until(lambda: "encryption needs p2pfs 0.2" in reasons(first), WAIT_S, "the older member is reported")
