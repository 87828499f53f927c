"""Exports from a node of 0.9.0, which sends no pins."""

from pathlib import Path

import pytest

from devtools.harness.checkout import checkout, is_in_history
from devtools.harness.mirror import Site
from tests.released.mixed import use

RELEASE = "fb999b7c"


@pytest.mark.skipif(not is_in_history(RELEASE), reason=f"git has no commit {RELEASE}")
def test_an_export_says_that_it_lacks_the_pins_and_restores_the_objects(tmp_path: Path) -> None:
    old, new, backup = Site(tmp_path / "old"), Site(tmp_path / "new"), str(tmp_path / "backup")
    use(old.node, checkout(RELEASE, tmp_path / "release"))
    with old, new:
        old.do("PUT", "/bucket")
        old.do("PUT", "/bucket/key", b"content")
        exported = old.node.cli("s3", "export", backup, check=False)
        assert exported.returncode == 1 and "it lacks the pins" in exported.stderr
        new.node.cli("s3", "import", backup, "s3://bucket")
        assert new.node.cli("cat", "s3://bucket/key").stdout == "content"
