"""Streams a file or a directory tree as a tar archive, for `?format=tar` and for downloads of folders."""

import tarfile
from collections.abc import Iterator
from functools import partial

from p2pfs import errors
from p2pfs.formats.crypt.encrypted_content import EncryptedContent
from p2pfs.formats.ipld import branch, dag
from p2pfs.formats.ipld.cid import CID, DAG_PB
from p2pfs.formats.ipld.directory import DirEntry, quote_name
from p2pfs.gateway.common import block_loader
from p2pfs.gateway.common.block_loader import SmallBlock
from p2pfs.gateway.common.node_client import NodeClient
from p2pfs.gateway.http.streaming import PieceFactory, RangeBody

TarPath = tuple[bytes, ...]
"""The path segments from the root of the archive."""
Piece = PieceFactory | RangeBody | SmallBlock
END_OF_ARCHIVE = bytes(2 * tarfile.BLOCKSIZE)
_MODES = {"file": 0o644, "directory": 0o755, "symlink": 0o777}
_TYPES = {"file": tarfile.REGTYPE, "directory": tarfile.DIRTYPE, "symlink": tarfile.SYMTYPE}


def pieces(node: NodeClient, cid: CID, name: str, encrypted: EncryptedContent | None = None) -> Iterator[Piece]:
    """Yield the archive in pieces. Raises Malformed for a name that would escape the extraction directory."""
    root = DirEntry(name.encode("utf-8", "surrogateescape"), cid, 0)
    yield from tree_pieces(node, root, set()) if encrypted is None else decrypted_pieces(node, root.name, encrypted)
    yield partial(bytes, END_OF_ARCHIVE)


def decrypted_pieces(node: NodeClient, name: bytes, content: EncryptedContent, mtime: int = 0) -> Iterator[Piece]:
    """Yield the entry of an encrypted object. Raises like `pieces`."""
    info = tarfile.TarInfo(b"/".join(_extract_path((), name)).decode("utf-8", "surrogateescape"))
    info.size, info.mode, info.mtime = content.size, _MODES["file"], mtime
    yield partial(_header, info)
    yield RangeBody(partial(node.read_plain, content), 0, info.size)
    yield partial(bytes, -info.size % tarfile.BLOCKSIZE)


def tree_pieces(node: NodeClient, root: DirEntry, links: set[TarPath], mtime: int = 0) -> Iterator[Piece]:
    """Yield the entries of one tree of an archive. Raises like `pieces`.

    `links` collects the archive's symbolic links, which no later entry may lead through. `mtime` is for entries that
    have none.
    """
    load, cid = partial(block_loader.load, node), root.cid
    stack: list[Iterator[DirEntry]] = [iter((root,))]
    folders: list[TarPath] = [()]
    has_links = False
    for _ in range(dag.MAX_BLOCKS):
        entry = next(stack[-1], None)
        while entry is None:
            stack.pop()
            if not stack:
                return
            folders.pop()
            entry = next(stack[-1], None)
        path = _extract_path(folders[-1], entry.name)
        is_below_link = bool(links) and any(path[:length] in links for length in range(1, len(path) + 1))
        if is_below_link or (has_links and path[:-1] != folders[-1]):
            raise errors.Malformed(f"the name {quote_name(entry.name)} might lead through a symbolic link")
        info = _tar_info(node, load, entry, b"/".join(path))
        info.mtime = info.mtime or mtime
        if info.issym():
            has_links = True
            links.add(path)
        if block_loader.is_small(entry.cid, entry.tsize):
            yield SmallBlock(entry.cid, entry.tsize, partial(_small_entry, info))
            continue
        yield partial(_header, info)
        if info.isdir():
            if len(stack) > dag.MAX_PATH_DEPTH:
                raise errors.Malformed(f"{cid} is nested too deep")
            stack.append(dag.entries(load, entry.cid))
            folders.append(path)
        elif info.isreg():
            yield RangeBody(partial(node.read, entry.cid), 0, info.size)
            yield partial(bytes, -info.size % tarfile.BLOCKSIZE)
    raise errors.Malformed(f"{cid} has more than {dag.MAX_BLOCKS} entries")


def _extract_path(folder: TarPath, name: bytes) -> TarPath:
    """Return the path to which an entry is extracted. Imported names may contain `..` and slashes (IPIP-0288)."""
    path = folder
    for segment in name.split(b"/"):
        if segment == b"..":
            path = path[:-1]
        elif segment not in (b"", b"."):
            path = (*path, segment)
        if not path:
            break
    if path == folder[: len(path)] or b"\0" in name:  # outside the archive, or an ancestor of the entry
        raise errors.Malformed(
            f"the name {quote_name(name)} leads elsewhere: relative UnixFS paths outside the root are not allowed in "
            "a tar; "
            "use format=car instead"
        )
    return path


def generated_entry(name: str, kind: bytes, data: bytes = b"") -> bytes:
    """Return a file or a directory that is not stored. `kind` is a type of `tarfile`."""
    info = tarfile.TarInfo(name)
    info.type, info.mode = kind, _MODES["directory" if kind == tarfile.DIRTYPE else "file"]
    return _small_entry(info, data)


def _header(info: tarfile.TarInfo) -> bytes:
    return info.tobuf(tarfile.PAX_FORMAT, "utf-8", "surrogateescape")


def _small_entry(info: tarfile.TarInfo, data: bytes) -> bytes:
    """Return a file's tar header, data and padding."""
    info.size = len(data)
    return _header(info) + data + bytes(-len(data) % tarfile.BLOCKSIZE)


def _tar_info(node: NodeClient, load: branch.BlockLoader, entry: DirEntry, path: bytes) -> tarfile.TarInfo:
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
