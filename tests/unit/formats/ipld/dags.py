"""An in-memory block store and DAG builders, shared by the content tests."""

import hashlib
from collections.abc import Iterable, Iterator

from p2pfs import errors
from p2pfs.formats.ipld import dag, dagpb, hamt, unixfs
from p2pfs.formats.ipld.balanced import BalancedLayout, Block, DagLink
from p2pfs.formats.ipld.cid import CID, DAG_PB, RAW
from p2pfs.formats.ipld.import_profile import Chunker, Profile
from p2pfs.formats.ipld.multihash import SHA2_256, matches, multihash


class BlockDict:
    """Blocks by multihash. Pass `load` to the DAG functions; `loaded` records what they requested."""

    def __init__(self, blocks: Iterable[Block] = ()) -> None:
        self.sizes: dict[bytes, int] = {}
        self.data: dict[bytes, bytes] = {}
        self.loaded: list[CID] = []
        for block in blocks:
            self.put(block)

    def put(self, block: Block, keeps: bool = True) -> CID:
        """Store a block, or without `keeps` only its size."""
        self.sizes[block.cid.multihash] = len(block.data)
        if keeps:
            assert matches(block.cid.multihash, block.data)
            self.data[block.cid.multihash] = block.data
        return block.cid

    def load(self, cid: CID) -> bytes:
        """Return a block or raise NotFound, like the node's loader."""
        self.loaded.append(cid)
        if cid.multihash not in self.data:
            raise errors.NotFound(f"{cid} is not here")
        return self.data[cid.multihash]

    def block(self, cid: CID) -> bytes:
        """Return any block, including leaves and identity CIDs, without recording the access."""
        return cid.multihash[2:] if cid.is_identity else self.data[cid.multihash]


def raw(data: bytes) -> Block:
    """Build a raw block."""
    return Block(CID(RAW, multihash(SHA2_256, data)), data)


def node(links: Iterable[tuple[CID, bytes, int]], data: bytes) -> Block:
    """Build a dag-pb block without validating it."""
    block = dagpb.encode([(cid.encode(), name, tsize) for cid, name, tsize in links], data)
    return Block(CID(DAG_PB, multihash(SHA2_256, block)), block)


def sharded_directory(links: Iterable[dagpb.PBLink]) -> tuple[DagLink, list[Block]]:
    """Build a HAMT, however few its entries are."""
    blocks: list[Block] = []
    entries = sorted((hamt.name_hash(name), name, link, tsize) for link, name, tsize in links)
    return hamt.build(entries, SHA2_256, b"", lambda block, _: blocks.append(block)), blocks


def file_node(children: Iterable[tuple[CID, int]]) -> Block:
    """Build a file branch from (CID, size) pairs."""
    children = list(children)
    return node([(cid, b"", size) for cid, size in children], unixfs.encode_file([size for _, size in children]))


def add_file(pieces: Iterable[bytes], profile: Profile, store: BlockDict, keeps: bool = True) -> DagLink:
    """Build a file from pieces of any length, buffering one chunker window at a time."""
    chunker = Chunker(profile)
    layout = BalancedLayout(profile)
    buffer = bytearray()

    def leaf(is_end: bool) -> None:
        length = chunker.split(buffer[: chunker.window_bytes], is_end)[0]
        data = bytes(buffer[:length])
        del buffer[:length]
        cid = CID(RAW, multihash(profile.hash_code, data))
        store.put(Block(cid, data), keeps)
        for block in layout.add(DagLink(cid, length, length)):
            store.put(block)

    for piece in pieces:
        buffer += piece
        while len(buffer) >= chunker.window_bytes:
            leaf(is_end=False)
    while buffer:
        leaf(is_end=True)
    link, blocks = layout.finish()
    for block in blocks:
        store.put(block)
    return link


def content(store: BlockDict, cid: CID, start: int = 0, stop: int = 1 << 62) -> Iterator[memoryview]:
    """Yield a file's bytes through `dag.spans`."""
    if cid.codec == RAW:
        stop = min(stop, len(store.block(cid)))
    for span in dag.spans(store.load, cid, start, stop):
        yield dag.span_payload(span, store.block(span.cid))


def sha256_of(store: BlockDict, cid: CID) -> tuple[int, str]:
    """Return a file's size and SHA-256."""
    hasher, size = hashlib.sha256(), 0
    for piece in content(store, cid):
        hasher.update(piece)
        size += len(piece)
    return size, hasher.hexdigest()
