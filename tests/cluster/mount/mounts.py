"""Runs `p2pfs-cli mount`."""

import contextlib
import os
import shutil
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from devtools.harness import forkserver
from devtools.harness.cluster import CLI, clean_environment, wait_until


@contextlib.contextmanager
def mounted(address: Path | str, path: Path, *args: str) -> Iterator[forkserver.Process]:
    """Yield the process once it serves. Its output is in PATH.log."""
    if not (shutil.which("fusermount3") and os.access("/dev/fuse", os.W_OK)):
        pytest.skip("needs fusermount3 and /dev/fuse")
    with contextlib.suppress(FileExistsError):
        path.mkdir()
    log = path.with_suffix(".log")
    with log.open("w") as output, open(os.devnull) as devnull:
        process = forkserver.popen(
            CLI.name, f"--node={address}", "mount", *args, str(path), env=clean_environment(), stdin=devnull,
            stdout=output, stderr=output,
        )
    try:
        wait_until(lambda: "mounted at" in log.read_text() or process.poll() is not None, 30, "the mount is ready")
        assert process.poll() is None, log.read_text()
        yield process
    finally:
        if process.poll() is None:
            process.send_signal(signal.SIGKILL)
        subprocess.run(["fusermount3", "-uz", path], capture_output=True, timeout=30, check=False)
        process.wait(30)
    assert "Traceback" not in log.read_text()


def shell(command: str, cwd: Path) -> str:
    """Return the output of a command that must succeed."""
    done = subprocess.run(
        ["bash", "-eo", "pipefail", "-c", command], cwd=cwd, stdin=subprocess.DEVNULL, capture_output=True,
        errors="backslashreplace", timeout=180, check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout
