"""Builds the blocks of directories and symbolic links.

A directory is one block whose links are its entries, sorted bytewise by name. Above the profile's threshold it becomes
a HAMT. That decision depends only on names, CIDs and tsizes, not on the order of the input.
"""

from collections.abc import Iterable, Iterator
from itertools import chain, islice
from operator import itemgetter
from typing import NamedTuple

from p2pfs import errors
from p2pfs.formats.ipld import dagpb, hamt, unixfs
from p2pfs.formats.ipld.balanced import Block, DagLink
from p2pfs.formats.ipld.cid import CID, DAG_PB
from p2pfs.formats.ipld.hamt import HashedLink, OnBlock
from p2pfs.formats.ipld.import_profile import HAMT_THRESHOLD_BYTES, Profile
from p2pfs.formats.ipld.multihash import multihash

MAX_NAME_BYTES = 255
"""The usual file system limit."""
MAX_TARGET_BYTES = 4096
"""PATH_MAX: Linux cannot create a longer symbolic link."""
_SLASH = ord("/")
_ENTRIES_PER_TRY = 8192
"""So many exceed the HAMT threshold, unless their CIDs are unusually short."""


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
    blocks: list[Block] = []
    links = sorted((hamt.name_hash(name), name, cid.encode(), tsize) for name, cid, tsize in entries)
    return stream_directory(links, profile, attributes, lambda block, _: blocks.append(block)), iter(blocks)


def stream_directory(entries: Iterable[HashedLink], profile: Profile, attributes: bytes, on_block: OnBlock) -> DagLink:
    """Like `build_directory` for sorted entries, in memory that does not grow with their number."""
    rest, head = _checked(entries), list[HashedLink]()
    while True:
        head += (more := list(islice(rest, _ENTRIES_PER_TRY)))
        links = [(link, name, tsize) for _, name, link, tsize in sorted(head, key=itemgetter(1))]
        data = dagpb.encode(links, unixfs.DIRECTORY_DATA + attributes)
        size = len(data) if profile.counts_block_bytes else sum(len(link) + len(name) for link, name, _ in links)
        if size > HAMT_THRESHOLD_BYTES:
            return hamt.build(chain(head, rest), profile.hash_code, attributes, on_block)
        if len(more) < _ENTRIES_PER_TRY:
            on_block(block := _make_block(data, profile), hamt.ALL_HASHES)
            return DagLink(block.cid, 0, len(data) + sum(tsize for _, _, tsize in links))


def _checked(entries: Iterable[HashedLink]) -> Iterator[HashedLink]:
    last = b""
    for entry in entries:
        check_name(name := entry[1])
        if name == last:
            raise errors.UsageError(f"the name {quote_name(name)} occurs twice in one directory")
        last = name
        yield entry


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
    if _SLASH in name or 0 in name:  # several times as fast as a search for bytes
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


def _make_block(data: bytes, profile: Profile) -> Block:
    return Block(CID(DAG_PB, multihash(profile.hash_code, data)), data)
