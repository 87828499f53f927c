"""Decodes a single untrusted DAG block, and validates whatever can be checked without its children.

Invalid data raises Malformed, with a message that starts with the block's CID.
"""

from collections.abc import Callable

from p2pfs import errors
from p2pfs.formats.ipld import dag_cbor_json, dagpb, hamt, unixfs
from p2pfs.formats.ipld.cid import CID, DAG_PB, DOCUMENT_CODECS, codec_name
from p2pfs.formats.ipld.dagpb import PBLink
from p2pfs.formats.ipld.multihash import Buffer, digest_of
from p2pfs.formats.ipld.unixfs import TYPE_DIRECTORY, TYPE_FILE, TYPE_RAW, TYPE_SHARD, TYPE_SYMLINK, UnixFs

type BlockLoader = Callable[[CID], bytes]
"""Returns a branch's verified block from the caller's source. It may raise NotFound."""

_KINDS = {
    TYPE_RAW: "file", TYPE_FILE: "file", TYPE_DIRECTORY: "directory", TYPE_SHARD: "directory", TYPE_SYMLINK: "symlink"
}


def fetch(load: BlockLoader, cid: CID) -> bytes:
    """Return a branch's block, from `load` or from an identity CID itself."""
    if cid.codec != DAG_PB and cid.codec not in DOCUMENT_CODECS:
        raise errors.Malformed(f"{cid} is {codec_name(cid.codec)}, whose links p2pfs cannot parse")
    return digest_of(cid.multihash) if cid.is_identity else load(cid)


def is_plain(cid: CID) -> bool:
    """Return True if the block's bytes are the file itself, and False for UnixFS. Raises Malformed for other codecs."""
    if cid.is_leaf or cid.codec in DOCUMENT_CODECS:
        return True
    if cid.codec != DAG_PB:
        raise errors.Malformed(f"{cid} is {codec_name(cid.codec)}, which p2pfs cannot read")
    return False


def parse(cid: CID, block: Buffer) -> tuple[list[PBLink], UnixFs]:
    """Return a dag-pb block's links and UnixFS message."""
    if cid.codec != DAG_PB:
        raise errors.Malformed(f"{cid} is {codec_name(cid.codec)}; files and directories are raw and dag-pb")
    try:
        links, data = dagpb.decode(block)
        if data is None:
            raise errors.Malformed("it has no UnixFS data, so it is neither file nor directory")
        return links, unixfs.decode(data)
    except errors.Malformed as error:
        raise errors.Malformed(f"{cid}: {error}") from None


def links_of(cid: CID, block: Buffer) -> list[PBLink]:
    """Return the links of any branch, UnixFS or not. A document's links look like named ones with a tsize of 0."""
    if cid.codec in DOCUMENT_CODECS:
        return [(link.encode(), b"/", 0) for link in dag_cbor_json.parse(cid, block)[1]]
    try:
        return dagpb.decode(block)[0]
    except errors.Malformed as error:
        raise errors.Malformed(f"{cid}: {error}") from None


def child(parent: CID, hash: bytes) -> CID:
    """Decode the CID of one of `parent`'s links."""
    try:
        return CID.decode(hash)
    except errors.BadCid as error:
        raise errors.Malformed(f"{parent} has a link that cannot be used: {error}") from None


def kind(cid: CID, node: UnixFs) -> str:
    """Return "file", "directory" or "symlink"."""
    if node.type not in _KINDS:
        name = unixfs.TYPE_NAMES.get(node.type, node.type)
        raise errors.Malformed(f"{cid} is UnixFS of type {name}, which is not supported")
    return _KINDS[node.type]


def expect_kind(cid: CID, node: UnixFs, expected: str, is_root: bool = True) -> None:
    """Check a node's kind. A mismatch is a UsageError for a root, which the user chose, and Malformed for a child."""
    actual = kind(cid, node)
    if actual != expected:
        error = errors.UsageError if is_root else errors.Malformed
        raise error(f"{cid} is a {actual}, not a {expected}")


def file_size(cid: CID, links: list[PBLink], node: UnixFs) -> int:
    """Return a file node's size, after checking that its size fields are consistent."""
    if len(links) != len(node.blocksizes):
        raise errors.Malformed(f"{cid} has {len(links)} links and {len(node.blocksizes)} blocksizes")
    if any(name for _, name, _ in links):
        raise errors.Malformed(f"{cid} is a file with a named link")
    total = len(node.data) + sum(node.blocksizes)
    if node.filesize is not None and node.filesize != total:
        raise errors.Malformed(f"{cid} declares a file size of {node.filesize} bytes and holds {total}")
    return total


def payload(cid: CID, block: Buffer) -> memoryview:
    """Return the file content in a block: the inline data for dag-pb, otherwise all of it."""
    if is_plain(cid):
        return memoryview(block)
    return memoryview(parse(cid, block)[1].data)


def shard_links(load: BlockLoader, cid: CID, shape: hamt.HamtParams) -> list[PBLink]:
    """Load a child HAMT shard and return its links. It must have its parent's `shape`."""
    links, node = parse(cid, fetch(load, cid))
    if node.type != TYPE_SHARD or hamt.parse_params(node) != shape:
        raise errors.Malformed(f"{cid} is not a directory shard of the same kind as its parent")
    return links
