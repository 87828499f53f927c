"""Builds a changed copy of a directory tree, which shares everything that did not change."""

from collections.abc import Callable
from typing import NamedTuple

from p2pfs import errors
from p2pfs.formats.ipld import branch, dag
from p2pfs.formats.ipld.balanced import DagLink
from p2pfs.formats.ipld.branch import BlockLoader
from p2pfs.formats.ipld.directory import DirEntry, quote_name
from p2pfs.formats.ipld.unixfs import encode_attributes

MAX_DEPTH = 512


class Change(NamedTuple):
    """Puts `new` at a path, or removes what is there. A directory is merged into an existing one."""

    path: tuple[bytes, ...]
    new: DirEntry | None


def edit_tree(
    load: BlockLoader, build: Callable[[list[DirEntry], bytes], DagLink], old: DirEntry | None, changes: list[Change],
    name: bytes = b"", depth: int = 0,
) -> DirEntry | None:
    """Return `old` after the changes. `build` stores a directory, given its entries and attributes.

    Missing directories are created. Raises Refused if a file would replace a directory, or a directory a file.
    """
    if depth > MAX_DEPTH:
        raise errors.Refused(f"directories nest deeper than {MAX_DEPTH}")
    below: dict[bytes, list[Change]] = {}
    for path, new in changes:
        if path:
            below.setdefault(path[0], []).append(Change(path[1:], new))
        elif new is None or old is None or not (_is_directory(load, old) or _is_directory(load, new)):
            old = new and new._replace(name=name)
        elif _is_directory(load, new):
            _require_directory(load, old)
            for entry in dag.entries(load, new.cid):
                below.setdefault(entry.name, []).append(Change((), entry))
        else:
            raise errors.Refused(f"{quote_name(name)} is a folder, which a file cannot replace; delete it first")
    if not below:
        return old
    entries, attributes = {}, b""
    if old is not None:
        _require_directory(load, old)
        entries = {entry.name: entry for entry in dag.entries(load, old.cid)}
        node = branch.parse(old.cid, branch.fetch(load, old.cid))[1]
        attributes = encode_attributes(node.mode, node.mtime) if node.mtime else b""
    for child, its_changes in below.items():
        if edited := edit_tree(load, build, entries.pop(child, None), its_changes, child, depth + 1):
            entries[child] = edited
    if old is None and not entries:
        return None
    link = build(list(entries.values()), attributes)
    return DirEntry(name, link.cid, link.tsize)


def _is_directory(load: BlockLoader, entry: DirEntry) -> bool:
    return not branch.is_plain(entry.cid) and dag.kind(entry.cid, branch.fetch(load, entry.cid)) == "directory"


def _require_directory(load: BlockLoader, entry: DirEntry) -> None:
    if not _is_directory(load, entry):
        raise errors.Refused(f"{quote_name(entry.name)} is a file, which a folder cannot replace; delete it first")
