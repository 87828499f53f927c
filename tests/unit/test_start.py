"""Tests that both commands find a Python with their dependencies, or report what is missing."""

import configparser
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from p2pfs.cli.run_command import COMMANDS, load

ROOT = Path(__file__).parents[2]
WAIT_S = 60
MODULES = {
    "docopt-ng": "docopt", "prometheus-client": "prometheus_client", "pycryptodome": "Crypto", "zlib-ng": "zlib_ng",
    "pyjwt": "jwt", "pyyaml": "yaml",
}
"""The module names of distributions whose name differs."""


@pytest.fixture
def checkout(tmp_path: Path) -> Path:
    folder = tmp_path / "a checkout"
    shutil.copytree(ROOT / "bin", folder / "bin")
    (folder / "p2pfs").symlink_to(ROOT / "p2pfs")
    return folder


def start(command: Path, *words: str) -> subprocess.CompletedProcess[str]:
    """Run the command with a Python that has only gevent and docopt, as a system one might (-S: no site-packages)."""
    stubs = command.parent.parent.parent / "some"
    (stubs / "gevent").mkdir(parents=True, exist_ok=True)
    (stubs / "gevent/__init__.py").touch()
    (stubs / "gevent/monkey.py").write_text("def patch_all(**options): pass\n")
    (stubs / "docopt.py").touch()
    return subprocess.run(
        [sys.executable, "-S", str(command), *words],
        capture_output=True, text=True, timeout=WAIT_S, env=os.environ | {"PYTHONPATH": str(stubs)}, check=False,
    )


@pytest.mark.parametrize("name", ["p2pfs-node", "p2pfs-cli"])
def test_incomplete_python_falls_back_to_venv(
    checkout: Path, name: str
) -> None:
    python = checkout / ".venv/bin/python"
    python.parent.mkdir(parents=True)
    python.write_text('#!/bin/sh\necho "$@"\n')
    python.chmod(0o700)
    done = start(checkout / "bin" / name, "--version")
    assert (done.returncode, done.stdout, done.stderr) == (0, f"{checkout / 'bin' / name} --version\n", "")


@pytest.mark.parametrize("name", ["p2pfs-node", "p2pfs-cli"])
def test_missing_dependencies_are_reported(checkout: Path, name: str) -> None:
    done = start(checkout / "bin" / name, "--version")
    assert (done.returncode, done.stdout) == (1, "")
    assert re.fullmatch(rf"{name}: error: needs Crypto, .*blake3, .*xxhash.*; `make venv` in .*\n", done.stderr)


def test_checked_dependencies_match_setup_cfg() -> None:
    setup = configparser.ConfigParser()
    setup.read(ROOT / "setup.cfg")
    required = [re.split(r"[ >]", line)[0] for line in setup["options"]["install_requires"].split("\n") if line]
    modules = {MODULES.get(name, name) for name in required} - {"rich"}  # the one verb that needs it checks for it
    modules.remove("pyeclib")  # it is not imported, and a node works without its ISA-L
    assert needed("p2pfs-node") == modules
    node_only = {"awscrt", "cbor2", "gevent", "httptools", "jwt", "prometheus_client", "werkzeug", "zlib_ng"}
    assert needed("p2pfs-cli") == modules - node_only, "a client needs no node's packages"


def needed(name: str) -> set[str]:
    match = re.search('^NEEDED = "+([^"]*)"', (ROOT / "bin" / name).read_text(), re.MULTILINE)
    assert match is not None
    return set(match[1].split())


def test_a_source_distribution_is_the_checkout() -> None:
    listed = subprocess.run(["git", "ls-files"], cwd=ROOT, capture_output=True, text=True, check=False)
    if listed.returncode:
        pytest.skip("this is no checkout of git's")
    words = set((ROOT / "MANIFEST.in").read_text().split())
    implicit = {"LICENSE", "MANIFEST.in", "README.md", "pyproject.toml", "setup.cfg", "setup.py"}
    assert {line.split("/")[0] for line in listed.stdout.splitlines()} <= words | implicit


def test_status_imports_no_other_command(tmp_path: Path) -> None:
    assert len(set(map(load, COMMANDS))) == len(COMMANDS)
    command = [sys.executable, "-X", "importtime", ROOT / "bin/p2pfs-cli", f"--node={tmp_path}/none", "status"]
    imported = set(subprocess.run(command, capture_output=True, text=True, check=False).stderr.split())
    assert "p2pfs.admin.status_verbs" in imported
    assert not imported & {"p2pfs.cli.commands.upload", "p2pfs.formats.ipld.dag", "calendar", "dataclasses", "ssl"}


def test_the_ledger_opens_at_any_path_without_an_http_client(tmp_path: Path) -> None:
    path = tmp_path / os.fsdecode(b"a b?mode=ro#%41 \xe9")
    code = (
        "import sys, pathlib; from p2pfs.ledger.storage.ledger_schema import connect\n"
        "connect(pathlib.Path(sys.argv[1]), may_create=True).execute('CREATE TABLE t (a)')\n"
        "print('http.client' in sys.modules)"
    )
    assert subprocess.check_output([sys.executable, "-c", code, path], cwd=ROOT, text=True) == "False\n"
    assert list(tmp_path.iterdir()) == [path]
