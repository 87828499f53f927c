"""Checks conf/p2pfs-node.service, partly with systemd-analyze."""

import re
import shutil
import subprocess
from pathlib import Path

import pytest

UNIT = Path(__file__).parents[2] / "conf/p2pfs-node.service"
pytestmark = pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="systemd-analyze is not installed")


def analyze(*arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        ["systemd-analyze", *arguments, str(UNIT)], capture_output=True, text=True, timeout=60, check=False
    )


def test_verify_is_clean() -> None:
    done = analyze("verify", "--man=no")
    assert (done.returncode, done.stdout + done.stderr) == (0, "")


def test_service_is_unprivileged() -> None:
    settings = dict(line.split("=", 1) for line in UNIT.read_text().splitlines() if re.match("[A-Za-z]+=", line))
    assert settings["User"] == settings["Group"] == "p2pfs"
    assert settings["UMask"] == "0077"
    assert settings["ProtectSystem"] == "full" and settings["ReadWritePaths"] == "-/etc/p2pfs/keys"
    assert settings["SyslogLevel"] == "err", "what has no level says why a node could not start"
    assert settings["CapabilityBoundingSet"] == settings["AmbientCapabilities"] == ""


def test_proc_is_not_restricted() -> None:
    """Without /proc/stat, the process metrics are silently omitted."""
    assert not re.search("^ProcSubset=", UNIT.read_text(), re.MULTILINE)


def test_security_score() -> None:
    done = analyze("security", "--no-pager", "--offline=true")
    score = re.search(r"Overall exposure level for \S+: ([0-9.]+)", done.stdout)
    assert score, done.stdout + done.stderr
    assert float(score[1]) < 1.5


def test_disks_are_writable_and_none_is_required() -> None:
    text = UNIT.read_text()
    settings = dict(line.split("=", 1) for line in text.splitlines() if "=" in line and not line.startswith("#"))
    assert settings["ProtectSystem"] == "full"  # `strict` makes /mnt and /srv read-only
    assert not {"RequiresMountsFor", "MountFlags"} & set(settings)
    assert all(path.startswith("-/etc/") for path in settings["ReadWritePaths"].split())
    assert int(settings["TasksMax"]) > 2 * 24 * 72
