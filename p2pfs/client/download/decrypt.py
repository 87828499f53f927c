"""Reads and decrypts ranges, files and directory indexes from a node. Data is used only once it is authenticated."""

from __future__ import annotations

import contextlib
import os
import tempfile
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from typing import NamedTuple

from p2pfs import errors
from p2pfs.client.answers import OnProgress, Progress, ReadEnd
from p2pfs.client.download.get_file import write_at
from p2pfs.client.rpc.calls import Answers, Calls
from p2pfs.client.rpc.deadline import Deadline
from p2pfs.client.thread_map import THREADS, SegmentJob, map_ordered
from p2pfs.core.ipld.cid import CID
from p2pfs.crypt import directory_index, segments
from p2pfs.crypt.directory_index import IndexRow
from p2pfs.crypt.segments import HEADER_BYTES, Cipher, Segment

SPOOL_BYTES = 1024 * 1024
"""Bytes of an encrypted index kept in memory. A larger one spills to an anonymous temporary file."""

FLUSH_BYTES = 64 * 1024 * 1024
"""A download is synced in the background at this interval, so the final sync has little left to do."""


class EncryptedFile(NamedTuple):
    """An encrypted file stored on a node."""

    cid: CID
    size: int
    """Plaintext size according to the node. Decrypting the last segment authenticates it."""
    cipher: Cipher


def find_file(calls: Calls, ref: str, key: bytes, deadline: Deadline, size: int | None = None) -> EncryptedFile:
    """Look up the encrypted file at a node's REF. Raises Corrupt if it is not one, or its size is not `size`."""
    parts = calls.parts(deadline, ReadEnd, "READ", ref, 0, HEADER_BYTES)
    header = b"".join(parts)
    end = parts.end
    file = EncryptedFile(end.cid, segments.plaintext_size(end.size), Cipher(key, header))
    if size is not None and size != file.size:
        raise errors.Corrupt(f"{end.cid}: {file.size} plain bytes, and the directory says {size}")
    return file


def read(
    calls: Calls, file: EncryptedFile, offset: int, length: int | None, deadline: Deadline, fd: int | None = None,
    threads: int = THREADS,
) -> Iterator[memoryview]:
    """Yield the plaintext of a range, and also write it to `fd` if given. Each chunk is valid until the next iteration.

    A range at or past the end decrypts the last segment, so truncation is detected. Raises Corrupt.
    """
    stop = file.size if length is None else min(file.size, offset + length)
    first = next(segments.segments(file.size, offset, stop))
    last = next(segments.segments(file.size, max(offset, stop - 1), stop))
    cipher_stop = last.cipher_start + last.cipher_length
    parts = calls.parts(
        deadline, ReadEnd, "READ", str(file.cid), first.cipher_start, cipher_stop - first.cipher_start
    )
    needed = segments.segments(file.size, offset, stop)
    yield from map_ordered(_jobs(file.cipher, needed, ExactReader(parts), offset, stop, fd), threads)


def _jobs(
    cipher: Cipher, needed: Iterable[Segment], reader: ExactReader, start: int, stop: int, fd: int | None
) -> Iterator[SegmentJob]:
    for segment in needed:
        yield partial(_decrypt_segment, cipher, segment, reader.take(segment.cipher_length), start, stop, fd)
    reader.end()


def _decrypt_segment(
    cipher: Cipher, segment: Segment, ciphertext: memoryview, start: int, stop: int, fd: int | None, out: memoryview
) -> memoryview:
    plain = cipher.decrypt(segment, ciphertext, out)
    plain = plain[max(0, start - segment.start) : max(0, stop - segment.start)]
    if fd is not None:
        write_at(fd, plain, max(start, segment.start))
    return plain


class ExactReader:
    """Splits a READ response into chunks of requested lengths. Most parts already fit and are not copied."""

    def __init__(self, parts: Answers[bytes, ReadEnd]) -> None:
        self._parts = parts
        self._rest = memoryview(b"")

    def take(self, length: int) -> memoryview:
        """Return exactly `length` bytes. Raises ProtocolError if the response is too short."""
        pieces: list[memoryview] = []
        while length:
            if not self._rest:
                self._rest = memoryview(next(self._parts, b""))
                if not self._rest:
                    raise errors.ProtocolError("the node sent fewer bytes than requested")
            pieces.append(self._rest[:length])
            self._rest = self._rest[length:]
            length -= len(pieces[-1])
        return pieces[0] if len(pieces) == 1 else memoryview(b"".join(pieces))

    def end(self) -> None:
        """Raise ProtocolError if any data is left."""
        if self._rest or next(self._parts, None) is not None:
            raise errors.ProtocolError("the node sent more bytes than requested")


def read_into(
    calls: Calls, file: EncryptedFile, fd: int, deadline: Deadline, progress: OnProgress | None, threads: int = THREADS
) -> None:
    """Write the plaintext to `fd`, keeping existing data that is already correct.

    After a failure, calling it again resumes the download.
    """
    done = flushed = 0
    flush: Future[None] | None = None

    def advance(count: int) -> None:
        nonlocal done
        deadline.wait_s()
        done += count
        if progress is not None:
            progress(Progress(done, file.size))

    try:
        # The thread starts with the first flush, so small files never need it.
        with ThreadPoolExecutor(1, "flush") as pool:
            for start, stop in _missing_ranges(calls, file, fd, deadline, advance):
                for piece in read(calls, file, start, stop - start, deadline, fd, threads):
                    advance(len(piece))
                    if done - flushed >= FLUSH_BYTES and (flush is None or flush.done()):
                        _check_flush(flush)
                        flush, flushed = pool.submit(os.fdatasync, fd), done
        _check_flush(flush)
        os.ftruncate(fd, file.size)
    except BaseException as error:
        # Nothing can be resumed: a partial block cannot be verified, and corrupt content will not decrypt on a retry.
        if file.cid.is_leaf or isinstance(error, errors.Corrupt):
            os.ftruncate(fd, 0)
        raise


def _missing_ranges(
    calls: Calls, file: EncryptedFile, fd: int, deadline: Deadline, on_valid: Callable[[int], None]
) -> Iterator[tuple[int, int]]:
    """Yield the ranges to fetch. An empty file still yields one range, which authenticates its size."""
    if os.fstat(fd).st_size and file.size:
        from p2pfs.client.download import matching_ranges  # only needed to resume

        load = matching_ranges.loader(calls, deadline)
        with contextlib.suppress(errors.UnknownVerb):  # an older node fails at the root, before any range
            yield from matching_ranges.missing_ranges(
                fd, matching_ranges.encrypted_ranges(load, file.cid, file.size, file.cipher), on_valid
            )
            return
    os.ftruncate(fd, 0)
    yield 0, file.size


def _check_flush(flush: Future[None] | None) -> None:
    """Raise a background flush's error. The kernel reports it only once, so the final sync would miss it."""
    if flush is not None:
        flush.result()


def decrypt_small(data: memoryview, key: bytes, size: int) -> memoryview:
    """Decrypt a file that has a single segment. Raises Corrupt."""
    if len(data) != segments.ciphertext_size(size):
        raise errors.Corrupt(f"{len(data)} bytes arrived for an encrypted file of {size}")
    cipher = Cipher(key, bytes(data[:HEADER_BYTES]))
    return cipher.decrypt(next(segments.segments(size)), data, memoryview(bytearray(len(data))))


def read_index(calls: Calls, root: CID, key: bytes, deadline: Deadline) -> Iterator[IndexRow]:
    """Yield the rows of an encrypted directory's index. Raises Corrupt, Malformed, and NotFound if it has no index.

    The whole index is fetched first, because the node would not wait while the files of a long one are downloaded.
    """
    with tempfile.SpooledTemporaryFile(SPOOL_BYTES) as spool:
        for part in calls.parts(deadline, ReadEnd, "READ", f"{root}/{directory_index.NAME}", 0, None):
            spool.write(part)
        size = segments.plaintext_size(spool.tell())
        spool.seek(0)
        cipher = directory_index.IndexCipher(key, spool.read(HEADER_BYTES))
        spool.seek(0)
        out = memoryview(bytearray(segments.SEGMENT_BYTES))
        yield from directory_index.read_rows(
            bytes(cipher.decrypt(one, memoryview(spool.read(one.cipher_length)), out))
            for one in segments.segments(size)
        )
