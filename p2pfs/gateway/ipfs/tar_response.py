"""Builds `?format=tar` responses: a file or a directory tree as a tar archive."""

from __future__ import annotations

import tarfile
from collections.abc import Iterator
from functools import partial

from p2pfs import errors
from p2pfs.core.ipld import branch, dag
from p2pfs.core.ipld.cid import CID, DAG_PB
from p2pfs.core.ipld.directory import Entry, show
from p2pfs.gateway.common.node_client import NodeClient
from p2pfs.gateway.http.streaming import Content, Made
from p2pfs.gateway.ipfs import blocks
from p2pfs.gateway.ipfs.blocks import Small

Place = tuple[bytes, ...]
"""The path segments from the root of the archive."""
END = bytes(2 * tarfile.BLOCKSIZE)
_MODES = {"file": 0o644, "directory": 0o755, "symlink": 0o777}
_TYPES = {"file": tarfile.REGTYPE, "directory": tarfile.DIRTYPE, "symlink": tarfile.SYMTYPE}


def pieces(node: NodeClient, cid: CID, name: str) -> Iterator[Made | Content | Small]:
    """Yield the archive in pieces. Raises Malformed for a name that would escape the extraction directory."""
    load = partial(blocks.load, node)
    waiting: list[Iterator[Entry]] = [iter((Entry(name.encode("utf-8", "surrogateescape"), cid, 0),))]
    folders: list[Place] = [()]
    has_links = False
    for _ in range(dag.MAX_BLOCKS):
        entry = next(waiting[-1], None)
        while entry is None:
            waiting.pop()
            if not waiting:
                yield partial(bytes, END)
                return
            folders.pop()
            entry = next(waiting[-1], None)
        place = _place(folders[-1], entry.name)
        if has_links and place[:-1] != folders[-1]:
            raise errors.Malformed(f"the name {show(entry.name)} might lead through a symbolic link")
        info = _describe(node, load, entry, b"/".join(place))
        has_links = has_links or info.issym()
        if blocks.is_small(entry.cid, entry.tsize):
            yield Small(entry.cid, entry.tsize, partial(_whole, info))
            continue
        yield partial(_head, info)
        if info.isdir():
            if len(waiting) > dag.MAX_PATH_DEPTH:
                raise errors.Malformed(f"{cid} is nested too deep")
            waiting.append(dag.entries(load, entry.cid))
            folders.append(place)
        elif info.isreg():
            yield Content(partial(node.read, entry.cid), 0, info.size)
            yield partial(bytes, -info.size % tarfile.BLOCKSIZE)
    raise errors.Malformed(f"{cid} has more than {dag.MAX_BLOCKS} entries")


def _place(folder: Place, name: bytes) -> Place:
    """Return the path to which an entry is extracted. Imported names may contain `..` and slashes (IPIP-0288)."""
    place = folder
    for word in name.split(b"/"):
        if word == b"..":
            place = place[:-1]
        elif word not in (b"", b"."):
            place = (*place, word)
        if not place:
            break
    if place == folder[: len(place)] or b"\0" in name:  # outside the archive, or an ancestor of the entry
        raise errors.Malformed(
            f"the name {show(name)} leads elsewhere: relative UnixFS paths outside the root are not allowed in a tar; "
            "format=car gives all there is"
        )
    return place


def _head(info: tarfile.TarInfo) -> bytes:
    return info.tobuf(tarfile.PAX_FORMAT, "utf-8", "surrogateescape")


def _whole(info: tarfile.TarInfo, data: bytes) -> bytes:
    """Return a file's tar header, data and padding."""
    info.size = len(data)
    return _head(info) + data + bytes(-len(data) % tarfile.BLOCKSIZE)


def _describe(node: NodeClient, load: branch.Load, entry: Entry, path: bytes) -> tarfile.TarInfo:
    """Build an entry's tar header, with the mode and mtime from its UnixFS metadata."""
    info = tarfile.TarInfo(path.decode("utf-8", "surrogateescape"))
    kind, cid = "file", entry.cid
    if cid.codec == DAG_PB:
        block = branch.fetch(load, cid)
        kind = dag.kind(cid, block)
        unixfs = branch.parse(cid, block)[1]
        if kind == "symlink":
            info.linkname = unixfs.data.decode("utf-8", "surrogateescape")
        elif kind == "file":
            info.size = dag.file_size(cid, block)
        info.mode = _MODES[kind] if unixfs.mode is None else unixfs.mode & 0o777
        info.mtime = max(0, unixfs.mtime[0]) if unixfs.mtime else 0
    else:
        info.size = entry.tsize or node.resolve(str(cid)).size or 0
        info.mode = _MODES[kind]
    info.type = _TYPES[kind]
    return info
