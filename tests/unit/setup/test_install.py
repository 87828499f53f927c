"""Tests `p2pfs-node install` for one user and system-wide, its removal, and the --help of individual verbs."""

import os
import shutil
import subprocess
import sys
from importlib import metadata
from pathlib import Path

import pytest

from p2pfs import daemon, errors
from p2pfs.setup import system_service
from tests.unit.setup.shared_files import SHARED

PROGRAMS = Path("/opt/p2pfs/bin")


@pytest.fixture
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The home directory of a user whose p2pfs-node is in /opt/p2pfs. Calls to systemctl are stubbed out."""
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setattr(sys, "argv", [str(PROGRAMS / "p2pfs-node")])
    monkeypatch.setattr(sys, "base_prefix", "/usr")
    monkeypatch.setattr(system_service, "_systemctl", lambda *words: iter(()))
    return tmp_path


def files(folder: Path) -> set[str]:
    return {str(path.relative_to(folder)) for path in folder.rglob("*") if not path.is_dir()}


def test_user_install_and_remove(home: Path) -> None:
    (home / "mine").touch()
    assert list(system_service.install(["--user", "--dry-run"])) and files(home) == {"mine"}
    for _ in range(2):  # the second run updates the installation
        output = list(system_service.install(["--user"]))
    installed = files(home)
    assert {".local/bin/p2pfs-cli", ".local/bin/p2pfs-node", ".config/systemd/user/p2pfs-node.service"} <= installed
    assert {f"{home}/{name}" for name in installed - {"mine"}} == {line.split(" -> ")[0] for line in output[:-1]}
    assert os.readlink(home / ".local/bin/p2pfs-cli") == f"{PROGRAMS}/p2pfs-cli"
    list(system_service.install(["--user", "--remove"]))
    assert files(home) == {"mine"}


@pytest.mark.parametrize("is_from_pip", [False, True])
def test_all_that_is_written_and_removed(
    home: Path, tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch, is_from_pip: bool
) -> None:
    shared = set(SHARED)
    if is_from_pip:
        shared.add("doc/p2pfs/docs/example.py")
        site = tmp_path_factory.mktemp("share") / "env/lib/python3/site-packages"
        listed = [
            "p2pfs/gateway/share/pages.py", "p2pfs/client/share/__pycache__/get.pyc", "../../../bin/p2pfs-cli",
            *(f"../../../share/{it}" for it in (*shared, system_service.SERVICE, "doc/p2pfs/docs/__pycache__/a.pyc")),
        ]
        (site / "p2pfs-1.dist-info").mkdir(parents=True)
        (site / "p2pfs-1.dist-info/RECORD").write_text("".join(f"{it},,\n" for it in listed))
        for path in (site / it for it in listed):
            path.resolve().parent.mkdir(parents=True, exist_ok=True)
            path.touch()
        monkeypatch.setattr(system_service, "__file__", str(site / "p2pfs/setup/system_service.py"))
        monkeypatch.setattr(metadata, "files", lambda _: metadata.Distribution.at(site / "p2pfs-1.dist-info").files)
    (home / ".local/share").mkdir(parents=True)
    (home / ".local/share/pages.py").write_text("mine")
    list(system_service.install(["--user"]))
    assert files(home) == {
        ".local/bin/p2pfs-cli", ".local/bin/p2pfs-node", ".config/systemd/user/p2pfs-node.service",
        *(f".local/share/{it}" for it in (*shared, "pages.py")),
    }
    assert set(map(str, system_service.target_files(PROGRAMS, per_user=False))) == {
        "/usr/local/bin/p2pfs-cli", "/usr/local/bin/p2pfs-node", "/etc/systemd/system/p2pfs-node.service",
        *(f"/usr/local/share/{it}" for it in shared),
    }
    list(system_service.install(["--user", "--remove"]))
    assert files(home) == {".local/share/pages.py"} and (home / ".local/share/pages.py").read_text() == "mine"


def test_system_and_user_units(home: Path) -> None:
    text = system_service.packaged_files()[system_service.SERVICE].read_text()
    unit = system_service.unit_file(text, PROGRAMS / "p2pfs-node", per_user=False)
    assert "\nExecStart=/opt/p2pfs/bin/p2pfs-node -c /etc/p2pfs/node.ini\n" in unit and "\nUser=p2pfs\n" in unit
    unit = system_service.unit_file(text, Path("/a%b/p2pfs-node"), per_user=True)
    assert "\nExecStart=/a%%b/p2pfs-node -c %E/p2pfs/node.ini\n" in unit
    assert "\nExecReload=/a%%b/p2pfs-node -c %E/p2pfs/node.ini --check-config\n" in unit
    assert "User=" not in unit and "Protect" not in unit and unit.endswith("\nWantedBy=default.target\n")


def test_system_install_needs_root_and_visible_path(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    planned = list(system_service.install(["--dry-run"]))
    assert f"/usr/local/bin/p2pfs-cli -> {PROGRAMS}/p2pfs-cli" in planned
    assert "install -d -o p2pfs -g p2pfs -m 0750 /etc/p2pfs" in planned
    monkeypatch.setattr(sys, "argv", ["/home/me/env/bin/p2pfs-node"])
    with pytest.raises(errors.Refused, match="would not see /home/me/env/bin"):
        list(system_service.install(["--dry-run"]))
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    with pytest.raises(errors.Refused, match="requires root"):
        list(system_service.install([]))
    with pytest.raises(errors.UsageError, match=r"\[--user\]"):
        list(system_service.install(["--usr"]))


def test_the_service_has_to_see_its_python(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "base_prefix", "/root/.pyenv/versions/3.13.1")
    with pytest.raises(errors.Refused, match=r"would not see /root/\.pyenv/versions/3\.13\.1"):
        list(system_service.install(["--dry-run"]))
    assert list(system_service.install(["--user", "--dry-run"]))
    assert list(system_service.install(["--remove", "--dry-run"]))


@pytest.mark.parametrize("verb", daemon.VERBS)
def test_help_after_a_verb_is_about_that_verb(
    verb: str, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    parsed: list[list[str]] = []
    monkeypatch.setattr(daemon, "_parse", parsed.append)
    monkeypatch.setattr("os.umask", int)
    assert daemon.main([verb, "--help"]) == 0 and not parsed
    text = capsys.readouterr().out
    assert text.startswith(f"Usage:\n  p2pfs-node {verb} ") and f"\n  {verb} " in text
    assert ("  --listen=ADDR " in text) == (verb != "accept") == ("  --clock " not in text)
    assert len(text) < len(daemon.USAGE) / 2
    assert daemon.main([verb, "--", "--help"]) == 0 and parsed, "behind -- it is no option"


@pytest.mark.trouble
def test_closed_pipe_is_not_an_error() -> None:
    program = Path(__file__).parents[3] / "bin/p2pfs-node"
    words = f"{sys.executable} {program} install --help | true"
    done = subprocess.run([shutil.which("bash") or "sh", "-c", words], capture_output=True, timeout=60, check=False)
    assert (done.returncode, done.stderr) == (0, b"")
