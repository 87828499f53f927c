"""Tests the messages on a machine that cannot mount."""

from pathlib import Path

import pytest

from p2pfs import errors
from p2pfs.client.mount import server


@pytest.mark.parametrize(("program", "path", "message"), [
    ("other", "/dev/null", "install the package fuse3"), ("fusermount3", "/dev/null/absent", "modprobe fuse"),
    ("fusermount", "/dev/null", "its own words"),
])
def test_the_message_names_the_cause(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, program: str, path: str, message: str
) -> None:
    (tmp_path / "m").mkdir()
    (tmp_path / program).write_text("#!/bin/sh\necho its own words >&2; exit 1")
    (tmp_path / program).chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(server, "DEVICE", path)
    with pytest.raises(errors.P2pfsError, match=message), server.mounted(str(tmp_path / "m"), allow_other=False):
        pass
