"""Fixtures for the gateway tests, rebuilt to resemble those of the public IPFS conformance suite."""

import io
from collections.abc import Iterable
from typing import NamedTuple

from p2pfs.formats.ipld import car, dag, unixfs
from p2pfs.formats.ipld.balanced import Block
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.ipld.multihash import Multihash
from tests.unit.formats.ipld.dags import file_node, node, raw

ASCII = b"hello application/vnd.ipld.car\n"
"""31 bytes, as in the suite."""
PIECES = [raw(bytes([65 + number]) * size) for number, size in enumerate((256, 256, 256, 256, 2))]
MULTIBLOCK = file_node([(piece.cid, len(piece.data)) for piece in PIECES])


TRICKY = ("a#b?c.txt", "emoji🚀.txt", "Portugal%2C+España=Peninsula Ibérica.txt", "<b>\n&.txt")


class FixtureTree(NamedTuple):
    """The blocks of a directory tree."""

    root: Block
    blocks: dict[Multihash, Block]

    def cid(self, *names: str) -> CID:
        """Return the CID at a path."""
        path = [name.encode() for name in names]
        return dag.resolve(lambda cid: self.blocks[cid.multihash].data, self.root.cid, path)


def folder(**entries: Block) -> Block:
    """Build a directory block."""
    links = sorted((name.encode(), block) for name, block in entries.items())
    return node([(block.cid, name, len(block.data)) for name, block in links], unixfs.DIRECTORY_DATA)


def pack(root: CID, blocks: Iterable[Block]) -> bytes:
    """Build a CAR."""
    return car.header([root]) + b"".join(car.frame(block.cid, block.data) + block.data for block in blocks)


def unpack(data: bytes) -> list[CID]:
    """Verify a CAR's blocks and return their CIDs in order."""
    return [cid for cid, _ in car.CarReader(io.BytesIO(data).read)]


def tree() -> FixtureTree:
    """Build one directory that contains all fixtures."""
    ascii_file, copy = raw(ASCII), raw(b"hello world\n")
    link = node([], unixfs.encode_symlink(b"ascii.txt"))
    subdir = folder(**{"ascii.txt": ascii_file, "hello.txt": copy, "multiblock.txt": MULTIBLOCK})
    page, data = raw(b"<h1>a page</h1>"), raw(b'{"test": "i am a plain json file"}\n')
    site = folder(**{"index.html": page})
    text = raw(b"I am a txt file on path with utf8\n")
    inner = folder(**{"file-źł.txt": text, "t.json": data})
    outer = folder(ę=inner)
    odd = folder(**dict.fromkeys(TRICKY, text))
    root = folder(**{
        "ascii.txt": ascii_file, "ascii-copy.txt": ascii_file, "bar": link, "subdir": subdir, "site": site, "ą": outer,
        "odd": odd,
    })
    blocks = [
        root, subdir, ascii_file, copy, MULTIBLOCK, *PIECES, site, page, outer, inner, data, text, odd, link,
    ]
    return FixtureTree(root, {block.cid.multihash: block for block in blocks})
