"""The exports of earlier releases can be imported. Those of 0.9.0 have no pins."""

from pathlib import Path

import pytest

from devtools.harness.checkout import VERSION_0_9, VERSION_0_10, checkout, is_in_history
from devtools.harness.mirror import Site
from tests.released.mixed import own_cli, use


@pytest.mark.skipif(not is_in_history(VERSION_0_9), reason="git lacks the releases")
@pytest.mark.parametrize(("release", "pins"), [(VERSION_0_9, []), (VERSION_0_10, ["pin"])], ids=["0.9", "0.10"])
def test_an_export_is_restored(tmp_path: Path, release: str, pins: list[str]) -> None:
    old, new, backup = Site(tmp_path / "old"), Site(tmp_path / "new"), str(tmp_path / "backup")
    use(old.node, checkout(release, tmp_path / "release"))
    with old, new:
        old.do("PUT", "/bucket")
        old.do("PUT", "/bucket/key", b"content")
        own_cli(old.node, "store", "--name=pin", "-", input="pinned")
        own_cli(old.node, "s3", "export", backup)
        report = new.node.cli("s3", "import", backup, check=False).stdout
        assert ", 1 skipped" in report and "skipped  access key" in report, "only the key needs the old secret"
        assert new.node.cli("cat", "s3://bucket/key").stdout == "content"
        assert [it.name for it in new.client.pins()] == pins
