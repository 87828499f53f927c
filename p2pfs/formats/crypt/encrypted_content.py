"""Decrypts ranges of stored content that is one encrypted stream, or one for each part of a multipart object.

The caller supplies the ciphertext and runs the jobs, so the node, the gateway and the client share this reader.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from p2pfs import errors
from p2pfs.formats.crypt import part_binding
from p2pfs.formats.crypt.segments import (
    HEADER_BYTES,
    KEY_BYTES,
    SEGMENT_BYTES,
    Cipher,
    Segment,
    ciphertext_size,
    segments,
)
from p2pfs.formats.ipld.cid import CID

MAX_STREAMS = 10_000
MAX_HEADERS = 4096

Chunk = bytes | memoryview
ReadStored = Callable[[int, int], Iterable[Chunk]]
"""Takes an offset and a length, and yields that range of the ciphertext."""
Headers = dict[tuple[CID, int], bytes]
"""The headers of streams, by content and offset. Reading one costs a whole block, and they are not secret."""


class Stream(NamedTuple):
    """One of the streams."""

    offset: int
    """Its offset in the ciphertext."""
    start: int
    """Its offset in the plaintext."""
    size: int
    """Its plaintext size."""


@dataclass(slots=True)
class Decryption:
    """The job of decrypting one segment. It is thread-safe."""

    cipher: Cipher
    segment: Segment
    ciphertext: memoryview
    wanted: slice
    offset: int
    """The offset of the result in the whole plaintext."""

    def __call__(self, out: memoryview) -> memoryview:
        """Authenticate the segment, and return the wanted plaintext as a slice of `out`. Raises Corrupt."""
        return self.cipher.decrypt(self.segment, self.ciphertext, out)[self.wanted]


@dataclass(frozen=True)
class EncryptedContent:
    """Stored ciphertext, with what is needed to read it."""

    cid: CID
    runs: list[tuple[int, int]]
    """The plaintext sizes of the streams, each with the number of consecutive streams that have it."""
    key: bytes = field(repr=False)
    headers: Headers = field(default_factory=dict, repr=False, compare=False)
    binding: str | None = None
    """The verified binding of its row (`part_binding`). None if it has no row, or a version before 0.5 read that."""

    @classmethod
    def of(cls, cid: CID, parts: Iterable[Any], key: bytes) -> EncryptedContent:
        """`parts` has sizes or [size, count] pairs, as in an object's row."""
        return cls(cid, runs_of(parts), key)

    @classmethod
    def of_row(cls, value: Mapping[str, Any], key: bytes) -> EncryptedContent:
        """Return the content of an object, given its row's value. Raises Corrupt if its sizes or its MAC are wrong.

        Each stream authenticates only its own end, so a row that lacks its last parts would otherwise go unnoticed.
        """
        size = value["seal"].get("size", 0)
        cid, runs = CID.parse(value["cid"]), runs_of(value.get("parts") or [size])
        content = cls(cid, runs, key, binding=part_binding.verify(value["seal"], key, value["cid"], runs))
        if (content.size, content.stored_size) != (size, value.get("size")):
            raise errors.Corrupt(f"the sizes in the row of the encrypted object {content.cid} disagree")
        return content

    @classmethod
    def from_wire(cls, fields: object, headers: Headers | None = None) -> EncryptedContent:
        """Parse the result of `to_wire`. Raises ProtocolError."""
        match fields:
            case {"cid": str(cid), "runs": list(runs), "key": str(key), **optional} if _are_runs(runs):
                binding, headers = optional.get("binding"), {} if headers is None else headers
                if binding is not None and not (isinstance(binding, str) and part_binding.BINDING.fullmatch(binding)):
                    raise errors.ProtocolError("the binding of encrypted content is malformed")
                try:
                    if len(raw := bytes.fromhex(key)) == KEY_BYTES:
                        return cls(CID.parse(cid), list(map(tuple, runs)), raw, headers, binding)
                except (ValueError, errors.BadCid):
                    raise errors.ProtocolError("the CID or the key of encrypted content is malformed") from None
        raise errors.ProtocolError(f"encrypted content needs a cid, a key, and the runs of 1 to {MAX_STREAMS} streams")

    def to_wire(self) -> dict[str, object]:
        """Return the JSON form, which includes the key."""
        return {"cid": str(self.cid), "runs": self.runs, "key": self.key.hex(), "binding": self.binding}

    @property
    def size(self) -> int:
        """The size of the plaintext."""
        return sum(size * count for size, count in self.runs)

    @property
    def stored_size(self) -> int:
        """The size of the ciphertext."""
        return sum(ciphertext_size(size) * count for size, count in self.runs)

    def streams(self, start: int = 0) -> Iterator[Stream]:
        """Yield the streams from the one that holds a plaintext offset. Past the end, that is the last one."""
        offset = position = 0
        for number, (size, count) in enumerate(self.runs, 1):
            stored = ciphertext_size(size)
            first = max(0, (start - position) // size) if size else 0 if start < position else count
            for index in range(min(first, count - 1) if number == len(self.runs) else first, count):
                yield Stream(offset + index * stored, position + index * size, size)
            offset, position = offset + count * stored, position + count * size

    def cipher(self, read: ReadStored, stream: Stream) -> Cipher:
        """Return a stream's cipher, reading its header unless that is known."""
        header = self.headers.get((self.cid, stream.offset))
        return self._cipher(stream, header or b"".join(map(bytes, read(stream.offset, HEADER_BYTES))))

    def _checked_cipher(self, header: bytes) -> Cipher:
        if self.binding is not None:
            part_binding.check_header(header, self.binding)
        return Cipher(self.key, header)

    def _cipher(self, stream: Stream, header: bytes) -> Cipher:
        cipher = self._checked_cipher(header)
        if len(self.headers) >= MAX_HEADERS:
            self.headers.clear()
        self.headers[self.cid, stream.offset] = header
        return cipher

    def decryptions(self, read: ReadStored, start: int, stop: int) -> Iterator[Decryption]:
        """Yield the jobs for a range of the plaintext. Each is valid for as long as the chunk of `read` that it is in.

        Even an empty range has one job, so a range at or past the end detects truncation. Raises Corrupt.
        """
        stop = min(stop, self.size)
        first, last = next(self.streams(start)), next(self.streams(max(start, stop - 1)))
        head = next(segments(first.size, start - first.start))
        tail = next(segments(last.size, max(start, stop - 1) - last.start))
        cipher = self.cipher(read, first) if head.number else None
        begin = first.offset + head.cipher_start
        chunks = _ExactReader(read(begin, last.offset + tail.cipher_start + tail.cipher_length - begin))
        for stream in self.streams(start):
            for segment in segments(stream.size, max(0, start - stream.start), stop - stream.start):
                ciphertext, at = chunks.take(segment.cipher_length), stream.start + segment.start
                if cipher is None or not segment.number:
                    cipher = self._cipher(stream, bytes(ciphertext[:HEADER_BYTES]))
                wanted = slice(max(0, start - at), max(0, stop - at))
                yield Decryption(cipher, segment, ciphertext, wanted, max(start, at))
            if stream == last:
                break
        chunks.end()

    def decrypt(
        self, read: ReadStored, start: int, stop: int,
        run: Callable[[Decryption, memoryview], memoryview] = Decryption.__call__,
    ) -> Iterator[memoryview]:
        """Yield a range of the plaintext in one buffer: each chunk is valid until the next. `run` runs a job."""
        out = memoryview(bytearray(min(SEGMENT_BYTES, self.stored_size)))
        for job in self.decryptions(read, start, stop):
            yield run(job, out)

    def decrypt_all(self, stored: Chunk) -> bytes:
        """Decrypt small content that is in memory. Raises Corrupt."""
        if len(stored) != self.stored_size:
            raise errors.Corrupt(f"{len(stored)} bytes arrived for an encrypted file of {self.size}")
        if len(stored) <= SEGMENT_BYTES and self.runs == [(size := self.size, 1)]:  # the common case, in half the time
            cipher, out = self._checked_cipher(bytes(stored[:HEADER_BYTES])), memoryview(bytearray(len(stored)))
            return bytes(cipher.decrypt(Segment(0, 0, size, True), memoryview(stored), out))
        return b"".join(map(bytes, self.decrypt(lambda at, length: [stored[at : at + length]], 0, self.size)))


def runs_of(parts: Iterable[Any]) -> list[tuple[int, int]]:
    """Return the part sizes of a row as (size, count) pairs."""
    return [(it, 1) if isinstance(it, int) else (it[0], it[1]) for it in parts]


def _are_runs(runs: list[Any]) -> bool:
    return all(
        isinstance(it, list) and list(map(type, it)) == [int, int] and 0 <= it[0] < 2**50 and it[1] > 0 for it in runs
    ) and 0 < sum(count for _, count in runs) <= MAX_STREAMS


class _ExactReader:
    """Cuts chunks to the requested lengths. A segment is normally one chunk, and then is not copied."""

    def __init__(self, chunks: Iterable[Chunk]) -> None:
        self._chunks = iter(chunks)
        self._rest = memoryview(b"")

    def take(self, length: int) -> memoryview:
        """Return exactly `length` bytes. Raises ProtocolError if there are fewer."""
        piece = self._next(length)
        if len(piece) == length:
            return piece
        joined = bytearray(piece)
        while len(joined) < length:
            joined += self._next(length - len(joined))
        return memoryview(joined)

    def _next(self, limit: int) -> memoryview:
        if not self._rest:
            self._rest = memoryview(next(self._chunks, b""))
            if not self._rest:
                raise errors.ProtocolError("the node sent fewer bytes than requested")
        piece, self._rest = self._rest[:limit], self._rest[limit:]
        return piece

    def end(self) -> None:
        """Raise ProtocolError if any data is left."""
        if self._rest or next(self._chunks, None) is not None:
            raise errors.ProtocolError("the node sent more bytes than requested")
