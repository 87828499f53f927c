"""A node and helpers for the tests of what `store` and `get` do to local files."""

import os
import stat
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from devtools.harness.cluster import Cluster, Node
from p2pfs import Client
from p2pfs.client.upload import encrypt as upload_encrypt
from p2pfs.client.upload import send_plan, send_tree
from p2pfs.local import tree_walk
from p2pfs.local.tree_walk import ReadFailed


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    with Cluster(tmp_path_factory.mktemp("home"), 1, cluster__replicas="1", cluster__write_quorum="1") as cluster:
        yield cluster[0]


@pytest.fixture
def client(node: Node, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Client]:
    for name in ("CONFIG", "CACHE"):
        monkeypatch.setenv(f"XDG_{name}_HOME", str(tmp_path / name))
    monkeypatch.chdir(tmp_path)
    umask = os.umask(0o022)
    with Client(node.control) as client:
        yield client
    os.umask(umask)


def make(root: str | Path, *paths: str, text: str = "") -> Path:
    """Write files, by default with content that no other test has."""
    for path in paths:
        Path(root, path).parent.mkdir(parents=True, exist_ok=True)
        Path(root, path).write_text(text or f"{Path(root).absolute()} {path!a}")
    return Path(root)


def files(root: str | Path) -> set[str]:
    """Return the relative paths of all but directories."""
    return {str(it.relative_to(root)) for it in Path(root).rglob("*") if not it.is_dir()}


def mode(path: str | Path) -> int:
    """Return the permission bits."""
    return stat.S_IMODE(os.lstat(path).st_mode)


def store(client: Client, path: str | Path, **options: Any) -> str:
    """Store as the command does, and return the REF."""
    stored = client.store(path, strict=False, **options)
    return stored.link or str(stored.cid)


def inside(ref: str, path: str) -> str:
    """Add a path to a CID or an encrypted link."""
    root, sign, key = ref.partition("#")
    return f"{root}/{path}{sign}{key}"


def make_unreadable(monkeypatch: pytest.MonkeyPatch, name: bytes) -> None:
    """Modes do not stop root."""
    original = tree_walk.open_file

    def open_file(path: bytes) -> int:
        if os.path.basename(path).startswith(name):
            raise ReadFailed(f"cannot read {path!r}")
        return original(path)

    for module in (send_tree, send_plan, tree_walk, upload_encrypt):
        monkeypatch.setattr(module, "open_file", open_file)


def without_notes(client: Client, ref: str) -> str:
    """Pin the content as a version before 0.10 did."""
    client.export_car(ref, "old.car", force=True)
    return client.import_car("old.car", name=f"old-{ref}").roots[0].name
