"""Builds the blocks of directories and symbolic links.

A directory is one block whose links are its entries, sorted bytewise by name. Above the profile's threshold it becomes
a HAMT. That decision depends only on names, CIDs and tsizes, not on the order of the input.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import NamedTuple

from p2pfs import errors
from p2pfs.formats.ipld import dagpb, hamt, unixfs, varint
from p2pfs.formats.ipld.balanced import Block, DagLink
from p2pfs.formats.ipld.cid import CID, DAG_PB
from p2pfs.formats.ipld.dagpb import PBLink
from p2pfs.formats.ipld.import_profile import HAMT_THRESHOLD_BYTES, Profile
from p2pfs.formats.ipld.multihash import multihash

MAX_NAME_BYTES = 255
"""The usual file system limit."""
MAX_TARGET_BYTES = 4096
"""PATH_MAX: Linux cannot create a longer symbolic link."""


class DirEntry(NamedTuple):
    """A directory entry: a name and the DAG that it links to."""

    name: bytes
    cid: CID
    tsize: int


def build_directory(
    entries: Iterable[DirEntry], profile: Profile, attributes: bytes = b""
) -> tuple[DagLink, Iterator[Block]]:
    """Build a directory from entries in any order. Return its link and its blocks, children first.

    `attributes` come from `unixfs.encode_attributes`, or are empty. Raises UsageError, naming the entry, for an invalid
    or duplicate name.
    """
    links: list[PBLink] = sorted(((entry.cid.encode(), entry.name, entry.tsize) for entry in entries), key=_link_name)
    last = b""
    for _, name, _ in links:
        check_name(name)
        if name == last:
            raise errors.UsageError(f"the name {quote_name(name)} occurs twice in one directory")
        last = name
    data = unixfs.DIRECTORY_DATA + attributes
    if _estimate_size(links, data, profile) > HAMT_THRESHOLD_BYTES:
        link, blocks = hamt.build(links, profile.hash_code, attributes)
        return link, iter(blocks)
    block = _make_block(dagpb.encode(links, data), profile)
    return DagLink(block.cid, 0, len(block.data) + sum(tsize for _, _, tsize in links)), iter([block])


def build_symlink(target: bytes, profile: Profile, attributes: bytes = b"") -> tuple[DagLink, Block]:
    """Build a symbolic link with a verbatim target. Raises UsageError if that is empty, too long or contains NUL."""
    if not target or len(target) > MAX_TARGET_BYTES or b"\0" in target:
        raise errors.UsageError(
            f"a link to {quote_name(target)}: a target has 1 to {MAX_TARGET_BYTES} bytes, and no NUL"
        )
    block = _make_block(dagpb.encode((), unixfs.encode_symlink(target) + attributes), profile)
    return DagLink(block.cid, 0, len(block.data)), block


def check_name(name: bytes) -> None:
    """Raise UsageError unless `name` is valid for a directory entry."""
    if not name:
        raise errors.UsageError("an entry of a directory has an empty name")
    if name in (b".", b".."):
        raise errors.UsageError(f"the name {quote_name(name)} is reserved; no entry may have it")
    if b"/" in name or b"\0" in name:
        raise errors.UsageError(f"the name {quote_name(name)} has a slash or a NUL in it")
    if len(name) > MAX_NAME_BYTES:
        raise errors.UsageError(
            f"the name {quote_name(name[:32])}... has {len(name)} bytes; the limit is {MAX_NAME_BYTES}"
        )
    try:
        name.decode("utf-8")
    except UnicodeDecodeError:
        raise errors.UsageError(f"the name {quote_name(name)} is not UTF-8; rename it") from None


def quote_name(name: bytes) -> str:
    """Quote a name for a message, always on one line."""
    return repr(name[:256].decode("utf-8", "backslashreplace"))


def _link_name(link: PBLink) -> bytes:
    return link[1]


def _estimate_size(links: list[PBLink], data: bytes, profile: Profile) -> int:
    """Return the size to compare with the HAMT threshold: the exact unsharded block, or only names and CIDs."""
    if not profile.counts_block_bytes:
        return sum(len(hash) + len(name) for hash, name, _ in links)
    length = varint.length
    total = 2 + len(data)
    for hash, name, tsize in links:
        body = 3 + length(len(hash)) + len(hash) + length(len(name)) + len(name) + length(tsize)
        total += 1 + length(body) + body
    return total


def _make_block(data: bytes, profile: Profile) -> Block:
    return Block(CID(DAG_PB, multihash(profile.hash_code, data)), data)
