"""Mounts a small file system from an image file, to test features that only some file systems have."""

import contextlib
import os
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path


class NoDisk(Exception):
    """The file system cannot be created on this machine. The message says why."""


@contextlib.contextmanager
def disk(folder: Path, kind: str, size: int, *options: str) -> Iterator[Path]:
    """Mount a new file system (xfs, btrfs) and yield its mount point. Needs root. Raises NoDisk."""
    if os.geteuid() != 0 or not shutil.which(f"mkfs.{kind}"):
        raise NoDisk(f"{kind} takes root, and mkfs.{kind}")
    image, mounted = folder / f"{kind}.image", folder / kind
    image.touch()
    os.truncate(image, size)
    mounted.mkdir()
    for command in (["mkfs." + kind, "-q", *options, image], ["mount", "-o", "loop", image, mounted]):
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        if done.returncode:
            raise NoDisk(f"{command[0]}: {done.stderr.strip()}")
    try:
        yield mounted
    finally:
        subprocess.run(["umount", mounted], check=True)
        image.unlink()


def used(mounted: Path) -> int:
    """Sync the file system and return its used bytes."""
    subprocess.run(["sync", "--file-system", mounted], check=True)
    found = os.statvfs(mounted)
    return (found.f_blocks - found.f_bfree) * found.f_frsize
