"""Fuzz targets for untrusted content: CIDs, blocks, DAGs and CARs."""

import io
from collections.abc import Iterable
from itertools import islice
from typing import NamedTuple

from p2pfs import errors
from p2pfs.formats.ipld import branch, dag, dag_cbor_json, dagpb, hamt, unixfs, varint
from p2pfs.formats.ipld.car import CarReader, frame, header
from p2pfs.formats.ipld.cid import CID, DAG_CBOR, DAG_JSON, DAG_PB, RAW
from p2pfs.formats.ipld.dagpb import PBLink
from p2pfs.formats.ipld.import_profile import CHUNKERS, Chunker, Profile, profile
from p2pfs.formats.ipld.multihash import SHA2_256, multihash
from p2pfs.formats.ipld.unixfs import UnixFs

_MAX_STEPS = 1000
"""The number of steps of a walk that are checked. A malicious DAG can have any number."""
_DIGITS = {
    "z": "123456789ABCDEFGHJKLMNPQRSTUVWXYZabcdefghijkmnopqrstuvwxyz", "k": "0123456789abcdefghijklmnopqrstuvwxyz",
}


# --- names ---------------------------------------------------------------------------------------------

def parse_varints(data: bytes) -> tuple[bytes, tuple[int, int], tuple[int, int]]:
    """Decode the leading varint in both dialects, with its end offset. The multiformats one may fail on its own."""
    protobuf = varint.decode_protobuf(data, 0)
    try:
        return data, varint.decode(data, 0), protobuf
    except errors.Malformed:
        return data, (-1, 0), protobuf


def check_varints(parsed: tuple[bytes, tuple[int, int], tuple[int, int]]) -> None:
    """Check that both dialects agree, and that the stricter one accepts only the shortest form."""
    data, (value, end), (wide, wide_end) = parsed
    assert varint.decode_protobuf(varint.encode(wide), 0)[0] == wide < 1 << 64
    assert wide_end <= varint.MAX_PROTOBUF_BYTES
    if end:
        assert (value, end) == (wide, wide_end)
        assert varint.encode(value) == data[:end]


class ParsedCid(NamedTuple):
    """A CID, and the text that it was read from."""

    cid: CID
    text: str


def parse_cid_text(data: bytes) -> ParsedCid:
    """Parse a CID in text form."""
    text = data.decode("utf-8", "surrogateescape")
    return ParsedCid(CID.parse(text), text)


def check_cid_text(parsed: ParsedCid) -> None:
    """Check that a CID has only one spelling per base, and that all bases decode to the same CID."""
    cid, text = parsed
    data = cid.encode()
    if cid.version == 0:
        expected = _encode_base(data, _DIGITS["z"])
    elif text[0] in "bB":
        expected = str(cid)
    elif text[0] in "fF":
        expected = "f" + data.hex()
    else:
        base = text[0].lower()
        expected = base + _encode_base(data, _DIGITS[base])
    assert text == (expected.upper() if text[0] in "BFK" else expected)
    assert CID.parse(str(cid)) == cid


def _encode_base(data: bytes, digits: str) -> str:
    number, text = int.from_bytes(data, "big"), ""
    while number:
        number, digit = divmod(number, len(digits))
        text = digits[digit] + text
    return digits[0] * (len(data) - len(data.lstrip(b"\0"))) + text


def check_cid(cid: CID) -> None:
    """Check that the binary and the text form round-trip."""
    assert CID.decode(cid.encode()) == cid == CID.parse(str(cid))
    assert 0 <= cid.shard < 4096 if len(cid.multihash) > 3 else cid.is_identity


# --- blocks --------------------------------------------------------------------------------------------

def check_node(node: tuple[list[PBLink], bytes | None]) -> None:
    """Check that the node round-trips through our encoder."""
    links, data = node
    assert dagpb.decode(dagpb.encode(links, data or b"")) == (links, data or b"")


def check_unixfs(node: UnixFs) -> None:
    """Check that our encoding of the same content decodes to the same values."""
    if node.type == unixfs.TYPE_SYMLINK:
        assert unixfs.decode(unixfs.encode_symlink(node.data)).data == node.data
    if node.type == unixfs.TYPE_FILE and sum(node.blocksizes) < 1 << 64:
        decoded = unixfs.decode(unixfs.encode_file(node.blocksizes))
        assert decoded.blocksizes == node.blocksizes and decoded.filesize == sum(node.blocksizes)
    assert len(node.blocksizes) <= unixfs.MAX_BLOCKSIZES


class Shard(NamedTuple):
    """One block of a sharded directory."""

    shape: hamt.HamtParams
    entries: list[tuple[bytes | None, PBLink]]


def parse_shard(block: bytes) -> Shard:
    """Parse a block as one shard of a directory."""
    links, data = dagpb.decode(block)
    shape = hamt.parse_params(unixfs.decode(data or b""))
    return Shard(shape, list(hamt.split_links(links, shape)))


def check_shard(shard: Shard) -> None:
    """Check that entries do not outnumber buckets, and that each name hashes to a bucket at every depth."""
    shape = shard.shape
    assert len(shard.entries) <= 1 << shape.bits and shape.bits * shape.max_depth <= hamt.HASH_BITS
    for name, _ in shard.entries:
        if name is not None:
            hash = hamt.name_hash(name)
            assert all(len(hamt.prefix_at(hash, depth, shape)) == shape.width for depth in range(shape.max_depth))


# --- DAGs ----------------------------------------------------------------------------------------------

class FakeDag:
    """Untrusted blocks, looked up by the last byte of a CID's digest, which makes cycles possible.

    An input is one byte that selects the path, followed by each block with a two-byte length prefix.
    """

    def __init__(self, data: bytes) -> None:
        self.blocks: list[bytes] = []
        offset = 1
        while offset < len(data):
            size = int.from_bytes(data[offset : offset + 2], "big")
            self.blocks.append(data[offset + 2 : offset + 2 + size])
            offset += 2 + size
        self.path = [[], [b"a"], [b"a", b"b"], [b""]][data[0] % 4] if data else []

    def load(self, cid: CID) -> bytes:
        """Return a block. Raises NotFound."""
        if not self.blocks:
            raise errors.NotFound("no blocks")
        return self.blocks[cid.multihash[-1] % len(self.blocks)]


def parse_dag(data: bytes) -> FakeDag:
    """Run every read operation on a root: kind, size, symlink target, bytes, entries, paths and blocks.

    All are tried, because one may accept what another rejects.
    """
    fake_dag = FakeDag(data)
    root = CID(DAG_PB, multihash(SHA2_256, data[:1]))
    load = fake_dag.load
    block = fake_dag.blocks[0] if fake_dag.blocks else b""
    refused = 0
    for read in (
        lambda: dag.kind(root, block), lambda: dag.file_size(root, block), lambda: dag.symlink_target(root, block),
        lambda: branch.payload(root, block), lambda: dag.children(root, block),
        lambda: _check_spans(fake_dag, root), lambda: _check_walk(dag.walk(load, root)),
        lambda: [entry.name for entry in islice(dag.entries(load, root), _MAX_STEPS)],
        lambda: dag.resolve(load, root, fake_dag.path),
    ):
        try:
            read()
        except (errors.Malformed, errors.UsageError, errors.NotFound):
            refused += 1
    if refused == 9:
        raise errors.Malformed("nothing in it can be read")
    return fake_dag


def _check_spans(fake_dag: FakeDag, root: CID) -> None:
    """Check that the spans of a range are contiguous and have their declared lengths."""
    start, stop = len(fake_dag.blocks), len(fake_dag.blocks) + 100_000
    offset = start
    for span in islice(dag.spans(fake_dag.load, root, start, stop), _MAX_STEPS):
        assert span.offset == offset and span.length > 0 and span.skip >= 0
        offset += span.length
        assert offset <= stop
        if span.cid.codec != RAW:
            assert len(dag.span_payload(span, fake_dag.load(span.cid))) == span.length


def _check_walk(visits: Iterable[dag.WalkedBlock]) -> None:
    """Check that no block is visited twice in the same role."""
    seen = set()
    for visit in islice(visits, _MAX_STEPS):
        key = (visit.cid.multihash, visit.is_branch)
        assert key not in seen
        seen.add(key)


# --- CARs and chunks -----------------------------------------------------------------------------------

Car = tuple[list[CID], list[tuple[CID, bytes]]]


def parse_car(data: bytes) -> Car:
    """The roots and blocks of a CAR."""
    reader = CarReader(io.BytesIO(data).read)
    return reader.roots, list(reader)


def check_car(car: Car) -> None:
    """Check that the CAR round-trips."""
    roots, blocks = car
    assert parse_car(header(roots) + b"".join(frame(cid, data) + data for cid, data in blocks)) == car


Chunking = tuple[Profile, bytes, list[int]]


def chunk(data: bytes) -> Chunking:
    """Split a file into leaves. The first byte selects the chunker, and the rest is repeated as the content."""
    chosen = profile(list(CHUNKERS)[(data[0] if data else 0) % len(CHUNKERS)], "sha2-256")
    content = data[1:] * (1024 * 1024 // max(1, len(data) - 1))
    return chosen, content, Chunker(chosen).split(content, is_end=True)


def check_chunking(parsed: Chunking) -> None:
    """Check that the leaves cover the content, respect the profile's sizes, and are the same when cut before EOF."""
    chosen, content, lengths = parsed
    assert sum(lengths) == len(content)
    assert all(chosen.min_leaf_bytes <= length <= chosen.max_leaf_bytes for length in lengths[:-1])
    cutter = Chunker(chosen)
    if len(content) >= cutter.window_bytes:
        early = cutter.split(content, is_end=False)
        assert early == lengths[: len(early)]


# --- documents -----------------------------------------------------------------------------------------

def parse_cbor(data: bytes) -> tuple[object, list[CID]]:
    """A dag-cbor block."""
    return dag_cbor_json.parse(CID(DAG_CBOR, multihash(SHA2_256, data)), data)


def parse_json(data: bytes) -> tuple[object, list[CID]]:
    """A dag-json block."""
    return dag_cbor_json.parse(CID(DAG_JSON, multihash(SHA2_256, data)), data)
