"""Reads and writes CARv1 archives: a header with the roots, then blocks (IPLD specs/transport/car/carv1).

The layout is `varint(length) dag-cbor{"roots": [CID...], "version": 1}`, then frames of `varint(length) CID block`. The
little dag-cbor that this needs is implemented here. Every block is verified when it is read. Any block order,
duplicates and any number of roots are accepted. CARv2 is rejected.
"""

from collections.abc import Callable, Iterator, Sequence

from p2pfs import errors
from p2pfs.formats.ipld import varint
from p2pfs.formats.ipld.cid import CID, MAX_CID_BYTES
from p2pfs.formats.ipld.dagpb import MAX_BLOCK_BYTES
from p2pfs.formats.ipld.multihash import Buffer, matches

MAX_HEADER_BYTES = 1024 * 1024
MAX_FRAME_BYTES = MAX_BLOCK_BYTES + MAX_CID_BYTES

_BYTES, _TEXT, _ARRAY, _MAP, _TAG = 2, 3, 4, 5, 6
_TAG_CID = 42


def header(roots: Sequence[CID]) -> bytes:
    """Encode a CAR header with its length prefix."""
    parts = [b"\xa2\x65roots", _encode_head(_ARRAY, len(roots))]
    for root in roots:
        data = root.encode()
        parts += (b"\xd8\x2a", _encode_head(_BYTES, len(data) + 1), b"\0", data)
    parts.append(b"\x67version\x01")
    body = b"".join(parts)
    return varint.encode(len(body)) + body


def frame(cid: CID, data: Buffer) -> bytes:
    """Encode the length and CID that precede a block."""
    cid_bytes = cid.encode()
    return varint.encode(len(cid_bytes) + len(data)) + cid_bytes


class CarReader:
    """Reads a CAR from `read(count)`, which may return fewer bytes only at the end of the input.

    Iterating yields each verified (CID, block); frames with identity CIDs are verified and skipped. One frame is in
    memory at a time. Invalid input raises Malformed, after which the rest cannot be read.
    """

    def __init__(self, read: Callable[[int], bytes]) -> None:
        self._read = read
        self._offset = 0
        size = self._read_length("header", MAX_HEADER_BYTES)
        if size is None:
            raise errors.Malformed("the CAR is empty")
        self.roots: list[CID] = _decode_header(self._read_exactly(size, "header"))

    def __iter__(self) -> Iterator[tuple[CID, bytes]]:
        while True:
            start = self._offset
            size = self._read_length("frame", MAX_FRAME_BYTES)
            if size is None:
                return
            data = self._read_exactly(size, "frame")
            try:
                cid, end = CID.read(data, 0)
            except errors.BadCid as error:
                raise errors.Malformed(f"no usable CID in the frame at byte {start} of the CAR: {error}") from None
            block = data[end:]
            if len(block) > MAX_BLOCK_BYTES:
                raise errors.Malformed(f"{cid} in the CAR has {len(block)} bytes; the limit is {MAX_BLOCK_BYTES}")
            if not matches(cid.multihash, block):
                raise errors.Malformed(f"the block at byte {start} of the CAR is not {cid}, which it claims to be")
            if not cid.is_identity:
                yield cid, block
            del data, block  # the next frame may take long to arrive

    def _read_length(self, section: str, limit: int) -> int | None:
        """Read the next length prefix, or return None at the end of the input."""
        start = self._offset
        raw = b""
        while not raw or raw[-1] & 128:
            byte = self._read(1)
            if not byte:
                if raw:
                    raise errors.Malformed(f"the CAR ends inside a length, at byte {self._offset}")
                return None
            raw += byte
            self._offset += 1
            if len(raw) > varint.MAX_BYTES:
                break
        size, _ = varint.decode(raw, 0)
        if not size:
            raise errors.Malformed(f"an empty {section} at byte {start} of the CAR")
        if size > limit:
            raise errors.Malformed(f"a {section} of {size} bytes at byte {start} of the CAR; the limit is {limit}")
        return size

    def _read_exactly(self, size: int, section: str) -> bytes:
        data = self._read(size)
        self._offset += len(data)
        if len(data) != size:
            raise errors.Malformed(f"the CAR ends inside a {section}, at byte {self._offset}")
        return data


def _decode_header(data: bytes) -> list[CID]:
    """Return the roots. The header must have exactly the two keys, in either order."""
    fields: dict[bytes, int | list[CID]] = {}
    count, pos = _decode_head(data, 0, _MAP)
    for _ in range(count):
        size, pos = _decode_head(data, pos, _TEXT)
        key, pos = data[pos : pos + size], pos + size
        if key == b"version":
            fields[key], pos = _decode_head(data, pos, 0)
        elif key == b"roots":
            fields[key], pos = _decode_roots(data, pos)
        else:
            raise errors.Malformed(f"the CAR's header has an unknown field {key[:32]!r}")
    version, roots = fields.get(b"version"), fields.get(b"roots")
    if version == 2:
        raise errors.Malformed("this is a CARv2; only CARv1 is supported; convert it to CARv1")
    if version != 1 or not isinstance(roots, list):
        raise errors.Malformed(f"the CAR's header has version {version} and {'' if roots else 'no '}roots; no CARv1")
    if pos != len(data) or count != len(fields):
        raise errors.Malformed("the CAR's header has bytes left over or a field twice")
    return roots


def _decode_roots(data: bytes, pos: int) -> tuple[list[CID], int]:
    roots: list[CID] = []
    count, pos = _decode_head(data, pos, _ARRAY)
    for _ in range(count):
        tag, pos = _decode_head(data, pos, _TAG)
        size, pos = _decode_head(data, pos, _BYTES)
        cid_bytes, pos = data[pos : pos + size], pos + size
        if tag != _TAG_CID or len(cid_bytes) != size or not cid_bytes.startswith(b"\0"):
            raise errors.Malformed("a root in the CAR's header is not a CID")
        try:
            roots.append(CID.decode(cid_bytes[1:]))
        except errors.BadCid as error:
            raise errors.Malformed(f"a root in the CAR's header is not a usable CID: {error}") from None
    return roots, pos


def _decode_head(data: bytes, pos: int, major: int) -> tuple[int, int]:
    """Decode a CBOR head of this major type; return its argument and end position (RFC 8949, section 3)."""
    if pos >= len(data) or data[pos] >> 5 != major:
        raise errors.Malformed(f"the CAR's header is not valid CARv1, at header byte {pos}")
    info = data[pos] & 31
    if info < 24:
        return info, pos + 1
    size = {24: 1, 25: 2, 26: 4, 27: 8}.get(info, 0)
    raw = data[pos + 1 : pos + 1 + size]
    if not size or len(raw) != size:
        raise errors.Malformed(f"the CAR's header is cut off or has no end, at byte {pos} of it")
    return int.from_bytes(raw, "big"), pos + 1 + size


def _encode_head(major: int, argument: int) -> bytes:
    if argument < 24:
        return bytes([major << 5 | argument])
    for info, size in ((24, 1), (25, 2), (26, 4), (27, 8)):
        if argument < 1 << 8 * size:
            return bytes([major << 5 | info]) + argument.to_bytes(size, "big")
    raise ValueError(f"{argument} is over 64 bits")
