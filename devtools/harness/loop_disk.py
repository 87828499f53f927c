"""A small disk of its own, from an image file: for what only some file systems can."""

from __future__ import annotations

import contextlib
import os
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path


class NoDisk(Exception):
    """It cannot be made here, and why."""


@contextlib.contextmanager
def disk(folder: Path, kind: str, size: int) -> Iterator[Path]:
    """Where a new file system of that kind (xfs, btrfs) is mounted. Takes root; raises NoDisk."""
    if os.geteuid() != 0 or not shutil.which(f"mkfs.{kind}"):
        raise NoDisk(f"{kind} takes root, and mkfs.{kind}")
    image, mounted = folder / f"{kind}.image", folder / kind
    image.touch()
    os.truncate(image, size)
    mounted.mkdir()
    for command in (["mkfs." + kind, "-q", image], ["mount", "-o", "loop", image, mounted]):
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        if done.returncode:
            raise NoDisk(f"{command[0]}: {done.stderr.strip()}")
    try:
        yield mounted
    finally:
        subprocess.run(["umount", mounted], check=True)
        image.unlink()


def used(mounted: Path) -> int:
    """Bytes that are taken there, once all is written and what was removed is gone."""
    subprocess.run(["sync", "--file-system", mounted], check=True)
    found = os.statvfs(mounted)
    return (found.f_blocks - found.f_bfree) * found.f_frsize
