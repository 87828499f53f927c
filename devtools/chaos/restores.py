"""Restores older copies of a node's files, either detectably or undetectably for the node."""

import contextlib
import shutil
from pathlib import Path

from devtools.harness.cluster import Node, frozen
from p2pfs.metadata_copy import disk_copy

LEDGER = ("ledger*",)
CONTENT = ("blocks", "packs", "catalog*", "usage*")
"""Data that may be on only `write_quorum` nodes, so two nodes must not lose it at once."""


def _matching(folder: Path, patterns: tuple[str, ...]) -> set[Path]:
    return {path for pattern in patterns for path in folder.glob(pattern)}


def _copy(path: Path, folder: Path) -> None:
    if path.is_dir():
        shutil.copytree(path, folder / path.name)
    elif path.is_file():  # skips the control socket
        shutil.copy2(path, folder)


def snapshot(node: Node, target: Path, patterns: tuple[str, ...] = ("*",)) -> None:
    """Copy a running node's files as of one instant, like a disk snapshot. Replaces `target`."""
    shutil.rmtree(target, ignore_errors=True)
    target.mkdir(parents=True)
    with frozen(node):
        for path in _matching(node.data_dir, patterns):
            _copy(path, target)


def restore(node: Node, source: Path, exclude: tuple[str, ...] = ()) -> None:
    """Replace a stopped node's data directory with a snapshot, except for the paths that match `exclude`."""
    for path in set(node.data_dir.iterdir()) - _matching(node.data_dir, exclude):
        shutil.rmtree(path) if path.is_dir() else path.unlink()
    for path in set(source.iterdir()) - _matching(source, exclude):
        _copy(path, node.data_dir)


def roll_back_ledger(node: Node, source: Path) -> None:
    """Overwrite a stopped node's ledger in place. The inodes stay the same, as when a virtual machine is reverted."""
    for disk in filter(None, node.options.get("storage.disks", "").split(",")):
        with contextlib.suppress(FileNotFoundError):  # its newer copy would reveal the rollback
            shutil.rmtree(Path(disk, disk_copy.FOLDER))
    for path in _matching(node.data_dir, LEDGER):
        if not (source / path.name).exists():
            path.unlink()
    for path in _matching(source, LEDGER):
        shutil.copy(path, node.data_dir)
