"""Tests that p2pfs, installed by pip from a wheel, an sdist or git, runs outside the checkout and has its system files.
"""

import contextlib
import os
import socket
import subprocess
import sys
import sysconfig
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.unit.setup.shared_files import SHARED

ROOT = Path(__file__).parents[1]
WAIT_S = 240.0
pytestmark = pytest.mark.slow


def run(*args: str | Path, folder: Path, **environment: str) -> str:
    done = subprocess.run(
        args, cwd=folder, env={"PATH": os.environ["PATH"], "HOME": str(folder), **environment}, capture_output=True,
        text=True, timeout=WAIT_S, check=False,
    )
    assert done.returncode == 0, f"{args}: {done.stderr}"
    return done.stdout


@pytest.fixture(scope="module")
def python(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The interpreter of a new virtual environment that has this one's dependencies but not p2pfs."""
    folder = tmp_path_factory.mktemp("installed")
    run(sys.executable, "-m", "venv", "env", folder=folder)
    site = next(folder.glob("env/lib/python*/site-packages"))
    (site / "dependencies.pth").write_text(sysconfig.get_path("purelib"))
    return folder / "env/bin/python"


def source(kind: str, python: Path, folder: Path) -> str:
    """Build the given kind of distribution and return the argument for `pip install`."""
    if kind == "git":
        return f"git+file://{ROOT}"
    if kind == "wheel":
        run(python, "-m", "pip", "wheel", "-q", "--no-deps", "-w", folder, ROOT, folder=folder)
        return str(next(folder.glob("*.whl")))
    run(python, "-m", "pip", "install", "-q", "setuptools", folder=folder)
    run(python, "setup.py", "-q", "egg_info", "-e", folder, "sdist", "-d", folder, folder=ROOT)
    return str(next(folder.glob("*.tar.gz")))


@pytest.mark.parametrize("kind", ["wheel", "sdist", "git"])
def test_a_node_starts_stores_and_gets(kind: str, python: Path, tmp_path: Path) -> None:
    requirement = source(kind, python, tmp_path)
    run(python, "-m", "pip", "install", "-q", "--no-deps", "--force-reinstall", requirement, folder=tmp_path)
    programs = python.parent
    assert (python.parents[1] / "share/man/man1/p2pfs-cli.1").is_file()
    planned = run(programs / "p2pfs-node", "install", "--user", "--dry-run", folder=tmp_path)
    assert f"{tmp_path}/.local/bin/p2pfs-cli -> {programs}/p2pfs-cli" in planned
    written = {it.split()[0].removeprefix(f"{tmp_path}/") for it in planned.splitlines() if it.startswith("/")}
    assert {it for it in written if not it.startswith(".local/share/doc/p2pfs/") or it.endswith(".pyc")} == {
        ".local/bin/p2pfs-cli", ".local/bin/p2pfs-node", ".config/systemd/user/p2pfs-node.service",
        *(f".local/share/{it}" for it in SHARED),
    }

    control = {"P2PFS_NODE": str(tmp_path / "data/control.sock")}
    options = ["-o", "node.data_dir=data", "--listen=127.0.0.1:0", "-o", "gateway.listen=", "-o", "s3.listen="]
    run(programs / "p2pfs-node", "init", *options, folder=tmp_path)
    (tmp_path / "f").write_bytes(b"kept")
    with started(programs / "p2pfs-node", tmp_path):
        run(programs / "p2pfs-cli", "store", "f", folder=tmp_path, **control)
        assert run(programs / "p2pfs-cli", "cat", "f", folder=tmp_path, **control) == "kept"


@contextlib.contextmanager
def started(program: Path, folder: Path) -> Iterator[None]:
    """Run the node in `folder`, and yield once it has reported readiness through sd_notify."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as notified:
        notified.bind(str(folder / "notify"))
        notified.settimeout(WAIT_S)
        environment = os.environ | {"NOTIFY_SOCKET": str(folder / "notify")}
        with subprocess.Popen([program, "-c", "node.ini"], cwd=folder, env=environment) as node:
            try:
                while b"READY=1" not in notified.recv(4096):
                    pass
                yield
            finally:
                node.terminate()
