"""A promotion beside a version that retains nothing afterwards."""

from __future__ import annotations

from pathlib import Path

import pytest

from devtools.harness.checkout import checkout, is_in_history
from devtools.harness.mirror import NAME, Site
from tests.released.mixed import use

RELEASE = "10adf7f5"


@pytest.mark.slow
def test_a_forced_promotion_names_the_older_members_and_promises_no_history(tmp_path: Path) -> None:
    if not is_in_history(RELEASE):
        pytest.skip(f"git has no commit {RELEASE}")
    source, mirror = Site(tmp_path / "source"), Site(tmp_path / "mirror", 2)
    use(old := mirror.cluster[1], checkout(RELEASE, tmp_path / "release"))
    with source, mirror:
        source.do("PUT", "/bucket")
        mirror.follow(source)
        mirror.sync()
        secret = tmp_path / "secret"
        secret.touch(0o600)
        secret.write_text(source.node.options["cluster.secret"])
        command = "mirror", "promote", f"--secret-file={secret}", NAME
        refused = mirror.node.cli(*command, check=False)
        assert refused.returncode and f"upgrade {old.name} first" in refused.stderr
        forced = mirror.node.cli(*command, "--force")
        assert f"missing  upgrade  -  {old.name}" in forced.stdout
        assert "has this state" not in forced.stdout + forced.stderr
