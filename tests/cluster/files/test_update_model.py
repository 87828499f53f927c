"""Runs `store`, local changes and `get --update` on random trees, and compares each result with a model.

The model knows which entries a store takes, and demands that nothing else is lost, changed or opened to others.
"""

import contextlib
import os
import random
import shutil
import stat
from collections.abc import Iterator
from fnmatch import fnmatchcase
from pathlib import Path, PurePath
from typing import NamedTuple

import pytest

from p2pfs import Client, errors
from tests.cluster.files.local_files import client as client
from tests.cluster.files.local_files import make_unreadable, without_notes
from tests.cluster.files.local_files import node as node

IGNORE = ".p2pfsignore"
NAMES = ("a", "b", "c", ".env", "x.log", "cache", "unreadable", os.fsdecode(b"\xe9"))
PATTERNS = (".env", "*.log", "cache/", "/b", "!x.log", ".*")
FILE_MODES = (0o644, 0o644, 0o600, 0o640, 0o755, 0o666, 0o444, 0o4755)
FOLDER_MODES = (0o755, 0o755, 0o700, 0o750, 0o1777, 0o2775)
NODE_FILES = ("format", "catalog.sqlite")


class Entry(NamedTuple):
    kind: int
    content: bytes
    mode: int
    owner: tuple[int, int]


Tree = dict[PurePath, Entry]
ROOT = PurePath()


def read_tree(root: Path) -> Tree:
    def entry(path: Path) -> Entry:
        st = path.lstat()
        kind = stat.S_IFMT(st.st_mode)
        content = path.read_bytes() if kind == stat.S_IFREG else bytes(path.readlink()) if path.is_symlink() else b""
        return Entry(kind, content, stat.S_IMODE(st.st_mode), (st.st_uid, st.st_gid))

    return {PurePath(path.relative_to(root)): entry(path) for path in (root, *root.rglob("*"))}


def change(rng: random.Random, root: Path, count: int) -> None:
    """Create, replace and remove entries at random."""
    for _ in range(count):
        folder = root / rng.choice(sorted(path for path, it in read_tree(root).items() if it.kind == stat.S_IFDIR))
        what = rng.choices(["file", "folder", "link", "fifo", "ignore", "node", "nothing"], [20, 10, 2, 1, 3, 1, 3])[0]
        path = folder / (IGNORE if what == "ignore" else rng.choice(NAMES))
        if path.is_dir() and not path.is_symlink():
            shutil.rmtree(path)
        path.unlink(missing_ok=True)
        if what in ("folder", "node"):
            path.mkdir()
            for name in NODE_FILES if what == "node" else ():
                (path / name).write_bytes(rng.randbytes(4))
        elif what == "link":
            path.symlink_to(rng.choice(["nowhere", "/dev/null"]))
        elif what == "fifo":
            os.mkfifo(path)
        elif what != "nothing":
            path.write_bytes("\n".join(rng.sample(PATTERNS, 2)).encode() if what == "ignore" else rng.randbytes(4))
        if what in ("file", "folder"):
            if not os.geteuid() and rng.random() < 0.3:
                os.chown(path, 1234, 4321)
            path.chmod(rng.choice(FILE_MODES if what == "file" else FOLDER_MODES))


def lineage(path: PurePath) -> Iterator[PurePath]:
    return (it for it in (path, *path.parents) if it != ROOT)


def is_ignored(rules: Tree, given: list[str], path: PurePath, is_folder: bool) -> bool:
    """Apply the caller's patterns, and then the ignore files of the tree `rules`, to one entry."""
    in_tree = [(it, rules[it / IGNORE].content.decode().split()) for it in path.parents if it / IGNORE in rules]
    for folder, lines in [(ROOT, given), *in_tree]:
        for line in reversed(lines):
            fits = (is_folder or not line.endswith("/")) and (path.parent == folder or not line.startswith("/"))
            if fits and fnmatchcase(path.name, line.strip("!/")):
                return not line.startswith("!")
    return False


def is_of_node(tree: Tree, path: PurePath) -> bool:
    return any(it / NODE_FILES[0] in tree for it in lineage(path))


def is_left_out(source: Tree, given: list[str], tree: Tree, path: PurePath) -> bool:
    """Return whether the store of `source` did not take, or would not have taken, an entry of `tree`."""
    return tree[path].kind == stat.S_IFIFO or any(
        is_ignored(source, given, it, tree[it].kind == stat.S_IFDIR) or it.name == NAMES[-1]
        or (it / NODE_FILES[0] in source and tree[it].kind == stat.S_IFDIR)
        or (it.name == "unreadable" and it in source and source[it].kind == stat.S_IFREG)
        for it in lineage(path)
    )


def is_private(tree: Tree, path: PurePath) -> bool:
    return any(tree[it].kind != stat.S_IFLNK and not tree[it].mode & stat.S_IROTH for it in lineage(path))


@pytest.mark.parametrize("seed", range(24))
def test_nothing_that_was_not_stored_is_lost_or_opened(
    client: Client, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    rng, root = random.Random(seed), Path("tree")
    make_unreadable(monkeypatch, b"unreadable")
    root.mkdir()
    for _ in range(3):
        change(rng, root, 25)
        (root / "always").write_text("a store needs one readable file")
        source, given = read_tree(root), rng.sample(PATTERNS, rng.randrange(2))
        kind, preserve, delete = rng.choice(["plain", "encrypted", "old"]), rng.random() < 0.3, rng.random() < 0.8
        result = client.store(root, exclude=given, strict=False, preserve=preserve, encrypt=kind == "encrypted")
        ref = without_notes(client, str(result.cid)) if kind == "old" else result.link or "tree"
        stored = {path: it for path, it in source.items() if not is_left_out(source, given, source, path)}
        change(rng, root, 12)
        before = read_tree(root)
        planned = client.get(ref, root, update=True, delete=delete, dry_run=True).changes or []
        assert read_tree(root) == before
        with contextlib.suppress(errors.Refused):  # for a folder that must stay in the place of a file
            client.get(ref, root, update=True, delete=delete)
        after = read_tree(root)

        differences = {path for path in before.keys() | after.keys() if before.get(path) != after.get(path)}
        assert differences <= {PurePath(it.path) for it in planned}
        for path, old in before.items():
            if is_of_node(before, path):
                assert after.get(path) == old, path
            elif path not in stored:
                is_protected = path.name == IGNORE or is_left_out(source, given, before, path) or any(
                    is_ignored(before, [], it, before[it].kind == stat.S_IFDIR) for it in lineage(path)
                )
                if is_protected or kind == "old" or not delete:
                    assert after.get(path) == old, path
                elif old.kind != stat.S_IFDIR and all(it in stored for it in lineage(path) if it in source):
                    assert path not in after, path
        for path, entry in stored.items():
            old = before.get(path)
            if is_of_node(before, path) or (entry.kind != stat.S_IFDIR and after[path].kind == stat.S_IFDIR):
                continue  # a folder with protected entries is in its place
            new = after[path]
            assert new[:2] == entry[:2], path
            if old is not None and old.kind == new.kind:
                assert new.owner == old.owner, path
                assert preserve or new.mode == old.mode, path
            elif not preserve and new.kind != stat.S_IFLNK and (kind == "old" or is_private(source, path)):
                assert not new.mode & 0o077, path
            if preserve:
                assert new.mode & 0o777 == entry.mode & 0o777, path
                assert new.mode & stat.S_ISVTX >= entry.mode & stat.S_ISVTX, path
