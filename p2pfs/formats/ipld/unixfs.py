"""Encodes and decodes the UnixFS message in a dag-pb block: the node type and file sizes (ipfs/specs unixfs.md).

The encoder matches Kubo byte for byte: fields are in numeric order, blocksizes are not packed, and unset fields are
omitted. The decoder also accepts packed blocksizes and skips unknown fields, as Go's protobuf readers do.
"""

from collections.abc import Sequence
from typing import NamedTuple

from p2pfs import errors
from p2pfs.formats.ipld import varint

TYPE_RAW = 0
TYPE_DIRECTORY = 1
TYPE_FILE = 2
TYPE_SYMLINK = 4
TYPE_SHARD = 5
TYPE_NAMES = {
    TYPE_RAW: "raw", TYPE_DIRECTORY: "directory", TYPE_FILE: "file", 3: "metadata", TYPE_SYMLINK: "symlink",
    TYPE_SHARD: "directory shard",
}
HASH_MURMUR3 = 0x22
FANOUT = 256
"""The fanout that Kubo and p2pfs write. Other values can be read."""
DIRECTORY_DATA = b"\x08\x01"
_SHARD_BEGIN, _SHARD_END = b"\x08\x05\x12", b"\x28\x22\x30" + varint.encode(FANOUT)
MAX_BLOCKSIZES = 65536
"""The same as the limit on a block's links."""
MODE_BITS = 0o7777
_SECONDS_BITS = 64


class UnixFs(NamedTuple):
    """A decoded UnixFS message. Absent optional numbers are None, except `hash_type` and `fanout`, which are 0."""

    type: int
    data: bytes = b""
    filesize: int | None = None
    blocksizes: Sequence[int] = ()
    hash_type: int = 0
    fanout: int = 0
    mode: int | None = None
    mtime: tuple[int, int] | None = None
    """(seconds, nanoseconds)"""


def encode_attributes(mode: int | None, mtime: tuple[int, int]) -> bytes:
    """Encode the fields that end a message with attributes: 12 permission bits and the mtime (UnixFS 1.5).

    `mode` is None for a symbolic link, which has no permissions of its own.
    """
    seconds, nanoseconds = mtime
    time = b"\x08" + varint.encode(seconds % (1 << _SECONDS_BITS))
    if nanoseconds:
        time += b"\x15" + nanoseconds.to_bytes(4, "little")
    mode_field = b"" if mode is None else b"\x38" + varint.encode(mode & MODE_BITS)
    return b"%b\x42%b%b" % (mode_field, varint.encode(len(time)), time)


def encode_file(blocksizes: Sequence[int]) -> bytes:
    """Encode a file branch: the content size below each child, and their sum."""
    parts = [b"\x08\x02\x18", varint.encode(sum(blocksizes))]
    for size in blocksizes:
        parts += (b"\x20", varint.encode(size))
    return b"".join(parts)


def encode_inline_file(data: bytes) -> bytes:
    """Encode a file with inline data, as Kubo does without raw leaves."""
    inline = b"\x12%b%b" % (varint.encode(len(data)), data) if data else b""
    return b"\x08\x02%b\x18%b" % (inline, varint.encode(len(data)))


def encode_symlink(target: bytes) -> bytes:
    """Encode a symbolic link. It has no filesize; old js-ipfs wrote one, which gives a different CID."""
    return b"\x08\x04\x12" + varint.encode(len(target)) + target


def encode_shard(bitfield: int) -> bytes:
    """Encode a HAMT shard. Bit i of `bitfield` is set if bucket i is occupied."""
    field = bitfield.to_bytes((bitfield.bit_length() + 7) // 8, "big")
    return _SHARD_BEGIN + varint.encode(len(field)) + field + _SHARD_END


def decode(data: bytes) -> UnixFs:
    """Decode any UnixFS message. Raises Malformed."""
    # Fast path for the output of `encode_shard`: a large directory has tens of thousands of shards.
    if data.startswith(_SHARD_BEGIN) and data.endswith(_SHARD_END) and len(data) - 9 == data[3] < 128:
        return UnixFs(TYPE_SHARD, data[4:-5], None, [], HASH_MURMUR3, FANOUT)
    scalars: dict[int, int] = {}
    payload = b""
    blocksizes: list[int] = []
    mtime: tuple[int, int] | None = None
    pos, size = 0, len(data)
    while pos < size:
        tag, pos = varint.decode_protobuf(data, pos)
        field, wire_type = tag >> 3, tag & 7
        if wire_type == 0:
            value, pos = varint.decode_protobuf(data, pos)
            if field == 4:
                blocksizes.append(value)
            elif field in (2, 8):
                raise errors.Malformed(f"UnixFS field {field} is a number")
            else:
                scalars[field] = value
        elif wire_type == 2:
            length, pos = varint.decode_protobuf(data, pos)
            end = pos + length
            if end > size:
                raise errors.Malformed(f"UnixFS field {field} is cut off")
            if field == 2:
                payload = data[pos:end]
            elif field == 4:
                _unpack(data[pos:end], blocksizes)
            elif field == 8:
                mtime = _decode_mtime(data[pos:end])
            elif field in (1, 3, 5, 6, 7):
                raise errors.Malformed(f"UnixFS field {field} is not a number")
            pos = end
        else:
            pos = _skip_fixed(field, wire_type, pos, size)
        if len(blocksizes) > MAX_BLOCKSIZES:
            raise errors.Malformed(f"more than {MAX_BLOCKSIZES} blocksizes")
    if 1 not in scalars:
        raise errors.Malformed("a UnixFS message has no type")
    return UnixFs(
        scalars[1], payload, scalars.get(3), blocksizes, scalars.get(5, 0), scalars.get(6, 0), scalars.get(7), mtime
    )


def _unpack(packed: bytes, into: list[int]) -> None:
    pos = 0
    while pos < len(packed):
        value, pos = varint.decode_protobuf(packed, pos)
        into.append(value)


def _skip_fixed(field: int, wire_type: int, pos: int, size: int) -> int:
    if field <= 8 or wire_type not in (1, 5):
        raise errors.Malformed(f"UnixFS field {field} has wire type {wire_type}")
    end = pos + (8 if wire_type == 1 else 4)
    if end > size:
        raise errors.Malformed(f"UnixFS field {field} is cut off")
    return end


def _decode_mtime(data: bytes) -> tuple[int, int]:
    seconds: int | None = None
    nanoseconds = 0
    pos = 0
    while pos < len(data):
        tag = data[pos]
        if tag == 0x08:
            seconds, pos = varint.decode_protobuf(data, pos + 1)
            if seconds >> (_SECONDS_BITS - 1):
                seconds -= 1 << _SECONDS_BITS
        elif tag == 0x15 and pos + 5 <= len(data):
            nanoseconds = int.from_bytes(data[pos + 1 : pos + 5], "little")
            pos += 5
            if not 1 <= nanoseconds <= 999_999_999:
                raise errors.Malformed(f"a UnixFS mtime of {nanoseconds} nanoseconds")
        else:
            raise errors.Malformed("a UnixFS mtime cannot be read")
    if seconds is None:
        raise errors.Malformed("a UnixFS mtime has no seconds")
    return seconds, nanoseconds
