"""Compresses the new bytes of a changed file for their way over the network, with Zstandard (RFC 8878).

Nothing decides whether that pays: zstd itself passes over what does not shrink, faster than it could be hashed.
"""

from collections.abc import Iterable, Iterator
lazy from compression import zstd

from p2pfs import errors
from p2pfs.formats.ipld.multihash import Buffer

LEVEL = 1
WINDOW_LOG = 17
"""A node keeps a window for each client that pauses. One of 1 MiB would save only 4 % more of source code."""
MAX_CONTENT_BYTES = 1 << 20
"""The limit of a frame that is decompressed at once."""
MAX_FRAME_BYTES = MAX_CONTENT_BYTES + 4096
PIECE_BYTES = 64 << 10

_MAGIC = b"\x28\xb5\x2f\xfd"
_LENGTH_BYTES = 4


class Compressor:
    """Makes one frame in steps, each of which can refer to those before it."""

    def __init__(self) -> None:
        parameter = zstd.CompressionParameter
        self._state = zstd.ZstdCompressor(
            options={parameter.compression_level: LEVEL, parameter.window_log: WINDOW_LOG}
        )

    def add(self, data: Buffer, is_last: bool = False) -> bytes:
        """Return all that the other side needs to get `data`."""
        return self._state.compress(data, self._state.FLUSH_FRAME if is_last else self._state.FLUSH_BLOCK)


class Decompressor:
    """Reads one frame, which may be cut anywhere and need not end."""

    def __init__(self) -> None:
        self._state = zstd.ZstdDecompressor(options={zstd.DecompressionParameter.window_log_max: WINDOW_LOG})
        self._start = b""

    @property
    def has_ended(self) -> bool:
        """Whether the frame is complete."""
        return self._state.eof

    def add(self, data: Buffer) -> Iterator[bytes]:
        """Yield small pieces, since four bytes can stand for a window. Raises ProtocolError."""
        self._start += data[: len(_MAGIC) - len(self._start)]
        if not _MAGIC.startswith(self._start):  # the library may know older formats, whose windows it does not limit
            raise errors.ProtocolError("compressed content must be a Zstandard frame")
        state = self._state
        while not state.eof and (data or not state.needs_input):
            try:
                piece, data = state.decompress(data, PIECE_BYTES), b""
            except zstd.ZstdError as error:
                raise errors.ProtocolError(f"compressed content is invalid: {error}") from None
            if piece:
                yield piece
        if data or state.unused_data:
            raise errors.ProtocolError("compressed content goes on after its end")


def compress(data: Buffer) -> bytes:
    """Return a whole frame. The same bytes always give the same one, so a slow client's can be made again."""
    return Compressor().add(data, is_last=True)


def decompress(frame: Buffer) -> bytes:
    """Return the content of a whole frame, from one byte to MAX_CONTENT_BYTES. Raises ProtocolError."""
    decompressor, pieces, size = Decompressor(), [], 0
    for piece in decompressor.add(frame):
        if (size := size + len(piece)) > MAX_CONTENT_BYTES:
            raise errors.ProtocolError(f"a compressed frame holds more than {MAX_CONTENT_BYTES} bytes")
        pieces.append(piece)
    if not size or not decompressor.has_ended:
        raise errors.ProtocolError("a compressed frame is empty or incomplete")
    return b"".join(pieces)


def pack(data: Buffer) -> bytes:
    """Return a frame after its length."""
    return len(frame := compress(data)).to_bytes(_LENGTH_BYTES) + frame


def unpack(parts: Iterable[bytes]) -> Iterator[bytes]:
    """Yield the contents of packed frames, wherever the parts end. Raises ProtocolError."""
    rest = bytearray()
    for part in parts:
        rest += part
        while len(rest) >= _LENGTH_BYTES:
            if (length := int.from_bytes(rest[:_LENGTH_BYTES])) > MAX_FRAME_BYTES:
                raise errors.ProtocolError(f"a compressed frame has {length} bytes; the limit is {MAX_FRAME_BYTES}")
            if len(rest) < (end := _LENGTH_BYTES + length):
                break
            yield decompress(rest[_LENGTH_BYTES:end])
            del rest[:end]
    if rest:
        raise errors.ProtocolError("the response ends within a compressed frame")
