"""Fixtures for test_collection_machine: a reusable three-node cluster, and files that share blocks."""

from __future__ import annotations

import io
import random
from collections.abc import Callable
from pathlib import Path

from devtools.harness.cluster import Cluster, Node
from p2pfs import Client

KIB = 1024
TILE_BYTES = 256 * KIB
"""Each tile is exactly one leaf."""
GRACE_S = 2.0
REPLICAS = 2

FILES = {"leaf": "", "ab": "xab", "ac": "ayc", "bca": "bcaz"}
"""The tiles that each file begins with. The files share some tiles, and each of these also has one of its own."""
FOLDERS = {"folder": ("leaf", "ab"), "other": ("ac", "ab", "bca")}


def tile_bytes(salt: str, tile: str) -> bytes:
    return random.Random(f"{salt} {tile}").randbytes(TILE_BYTES)


def file_bytes(salt: str, name: str) -> bytes:
    """Return the content of a file, which differs for each salt."""
    return b"".join(tile_bytes(salt, tile) for tile in FILES[name]) + random.Random(f"{salt} {name}").randbytes(1000)


def write_content(folder: Path, salt: str) -> dict[str, Path]:
    """Write all files and directories that the state machine may store, and return their paths by name."""
    paths = {name: folder / name for name in (*FILES, *FOLDERS)}
    for name in FILES:
        paths[name].write_bytes(file_bytes(salt, name))
    for name, inside in FOLDERS.items():
        paths[name].mkdir()
        for file in inside:
            (paths[name] / file).write_bytes(file_bytes(salt, file))
    return paths


class SharedCluster:
    """A cluster that the examples share until one of them fails, because nodes are slow to start."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._cluster: Cluster | None = None
        self._examples = 0

    def cluster(self) -> Cluster:
        """Return the three-node cluster, starting it if necessary."""
        if self._cluster is None:
            self._cluster = Cluster(
                self.new_folder(), 3, cluster__replicas=str(REPLICAS), cluster__write_quorum=str(REPLICAS),
                storage__chunker="fixed-256KiB", storage__gc_grace=f"{GRACE_S:g}s",
                repair__sync_interval="200ms", repair__out_after="1h",
            )
            # One node collects garbage continuously; on the others, unreferenced blocks age.
            self._cluster[0].options["repair.audit_interval"] = "1s"
            self._cluster.start()
        return self._cluster

    def new_folder(self) -> Path:
        """Create a directory that no other example uses."""
        self._examples += 1
        folder = self._folder / str(self._examples)
        folder.mkdir()
        return folder

    def close(self) -> None:
        """Stop the nodes. The next example starts new ones."""
        if self._cluster is not None:
            self._cluster.close()
            self._cluster = None


class PausingSource(io.RawIOBase):
    """A file object that calls `on_pause` before it returns its last 1000 bytes."""

    def __init__(self, data: bytes, on_pause: Callable[[], None]) -> None:
        self._data = io.BytesIO(data)
        self._pause_at = len(data) - 1000
        self._on_pause = on_pause

    def readable(self) -> bool:
        return True

    def read(self, size: int = -1) -> bytes:
        if self._data.tell() == self._pause_at:
            self._on_pause()
            return self._data.read(size)
        return self._data.read(min(size, self._pause_at - self._data.tell()) if size >= 0 else self._pause_at)


def client(node: Node) -> Client:
    return Client(str(node.control), timeout_s=60)


def contents(path: Path) -> dict[str, bytes]:
    """Return the contents of the files below a path, by relative name. A single file has the empty name."""
    if path.is_file():
        return {"": path.read_bytes()}
    return {str(file.relative_to(path)): file.read_bytes() for file in path.rglob("*") if file.is_file()}
