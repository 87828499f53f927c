"""Runs Python code on a small private disk in a mount namespace: a tmpfs, or an ext4 that can be made to fail."""

import contextlib
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import p2pfs
from devtools.harness import loop_disk

CHILD_ENV = {**os.environ, "PYTHONPATH": str(Path(p2pfs.__file__).parents[1])}


def run_on_small_disk(folder: Path, size: str, code: str, *args: object) -> str:
    """Run `code` on a tmpfs mounted at `folder` and return its output. Its arguments are `folder` and `args`."""
    unshare = [shutil.which("unshare") or "", "-m"] + ([] if os.geteuid() == 0 else ["-r"])
    if not unshare[0] or subprocess.run(
        [*unshare, "mount", "-t", "tmpfs", "none", str(folder)], capture_output=True, check=False
    ).returncode:
        pytest.skip("a tmpfs cannot be mounted here (unshare -m)")
    run = f'mount -t tmpfs -o size={size},nr_inodes=20k none "$1" && exec "$0" -c "$CODE" "$@"'
    done = subprocess.run(
        [*unshare, "sh", "-c", run, sys.executable, str(folder), *map(str, args)],
        capture_output=True, text=True, timeout=60, check=False, env={**CHILD_ENV, "CODE": code},
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


def run_on_failing_disk(folder: Path, code: str) -> str:
    """Like `run_on_small_disk`, but on an ext4 that returns EIO for everything once the code calls `fail()`."""
    tools = [shutil.which(name) for name in ("unshare", "mkfs.ext4", "losetup")]
    if os.geteuid() != 0 or not all(tools):
        pytest.skip("takes root, mkfs.ext4 and a loop device")
    image, mounted = folder / "image", folder / "mounted"
    mounted.mkdir()
    run = (
        'truncate -s 16M "$1" && mkfs.ext4 -q "$1" && mount -o loop "$1" "$2" || exit 77\n'
        '"$0" -c "$CODE" "$2"; code=$?; umount -l "$2"; exit $code'
    )
    done = subprocess.run(
        ["unshare", "-m", "sh", "-c", run, sys.executable, str(image), str(mounted)],
        capture_output=True, text=True, timeout=60, check=False, env={**CHILD_ENV, "CODE": FAIL + code},
    )
    if done.returncode == 77:
        pytest.skip(f"an image cannot be mounted here: {done.stderr}")
    assert done.returncode == 0, done.stderr
    return done.stdout


FAIL = """
import fcntl, os, struct, sys
EXT4_IOC_SHUTDOWN = 0x8004587D
def fail():
    fd = os.open(sys.argv[1], os.O_RDONLY)
    fcntl.ioctl(fd, EXT4_IOC_SHUTDOWN, struct.pack("I", 2))
    os.close(fd)
"""


def fill(mounted):
    with (mounted / "ballast").open("ab", buffering=0) as file:
        for size in (2**20, 4096, 4096):
            with contextlib.suppress(OSError):
                while True:
                    file.write(bytes(size))
            loop_disk.used(mounted)
