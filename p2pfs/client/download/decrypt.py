"""Reads and decrypts ranges, files and directory indexes from a node. Data is used only once it is authenticated."""

import os
import tempfile
from collections.abc import Callable, Iterator
from functools import partial

from p2pfs import errors
from p2pfs.client.download.get_file import syncing_behind, write_at
from p2pfs.client.map_ahead import THREADS
from p2pfs.client.rpc.calls import Calls
from p2pfs.client.rpc.deadline import Deadline
from p2pfs.client.tally import OnBytes
from p2pfs.client.thread_map import map_ordered
from p2pfs.formats.crypt import directory_index, segments
from p2pfs.formats.crypt.directory_index import IndexRow
from p2pfs.formats.crypt.encrypted_content import Decryption, EncryptedContent, ReadStored
from p2pfs.formats.crypt.segments import HEADER_BYTES, SEGMENT_BYTES, Cipher, Segment
from p2pfs.formats.ipld.cid import CID
from p2pfs.pins.verbs import OBJECTKEY, READ, ByRef, ReadRange
lazy from p2pfs.client.download import matching_ranges
lazy from p2pfs.client.download.matching_ranges import BlockRange
lazy from p2pfs.formats.ipld.branch import BlockLoader

SPOOL_BYTES = 1024 * 1024
"""Bytes of an encrypted index kept in memory. A larger one spills to an anonymous temporary file."""


def find_file(calls: Calls, ref: str, key: bytes, deadline: Deadline, size: int | None = None) -> EncryptedContent:
    """Look up the encrypted file at a node's REF. Raises Corrupt if it is not one, or its size is not `size`.

    Its size is the node's word until the last segment is decrypted.
    """
    parts = calls.stream(deadline, READ, ReadRange(ref, 0, HEADER_BYTES))
    header = b"".join(parts)
    file = EncryptedContent.of(parts.end.cid, [segments.plaintext_size(parts.end.size)], key)
    file.cipher(lambda *_: [header], next(file.streams()))
    if size is not None and size != file.size:
        raise errors.Corrupt(f"{file.cid}: {file.size} plain bytes, and the directory says {size}")
    return file


def find_object(calls: Calls, ref: str, deadline: Deadline) -> EncryptedContent:
    """Look up an object for which the node raised Encrypted. Raises Encrypted again for SSE-C."""
    return EncryptedContent.from_wire(calls.call(deadline, OBJECTKEY, ByRef(ref)))


def stored_reader(calls: Calls, file: EncryptedContent, deadline: Deadline) -> ReadStored:
    """Return a function that reads ranges of the ciphertext."""
    return lambda offset, length: calls.stream(deadline, READ, ReadRange(str(file.cid), offset, length))


def read(
    calls: Calls, file: EncryptedContent, offset: int, length: int | None, deadline: Deadline, fd: int | None = None,
    threads: int = THREADS,
) -> Iterator[memoryview]:
    """Yield the plaintext of a range, and also write it to `fd` if given. Each chunk is valid until the next iteration.

    A range at or past the end decrypts the last segment, so truncation is detected. Raises Corrupt.
    """
    stop = file.size if length is None else offset + length
    jobs = file.decryptions(stored_reader(calls, file, deadline), offset, stop)
    yield from map_ordered(jobs if fd is None else (partial(_decrypt_to, fd, job) for job in jobs), threads)


def _decrypt_to(fd: int, job: Decryption, out: memoryview) -> memoryview:
    plain = job(out)
    write_at(fd, plain, job.offset)
    return plain


def block_ranges(calls: Calls, file: EncryptedContent, load: BlockLoader, deadline: Deadline) -> Iterator[BlockRange]:
    """Yield the ranges by which a local file can be compared with the plaintext: each must encrypt to its block."""
    leaves, read = matching_ranges.block_ranges(load, file.cid, file.stored_size), stored_reader(calls, file, deadline)
    for stream in file.streams():
        cipher = file.cipher(read, stream)
        for segment in segments.segments(stream.size):
            leaf = next(leaves, None)
            leaf = leaf and leaf._replace(start=leaf.start - stream.offset)
            verify = partial(_encrypts_to, leaf, segment, cipher)
            yield matching_ranges.BlockRange(stream.start + segment.start, segment.length, verify)


def _encrypts_to(leaf: BlockRange | None, segment: Segment, cipher: Cipher, plain: memoryview) -> bool:
    if leaf is None or (leaf.start, leaf.length) != (segment.cipher_start, segment.cipher_length):
        return False  # another program stored it with different block sizes
    # This ciphertext is only compared and never leaves the process, so reusing the nonce is safe.
    return leaf.verify(cipher.encrypt(segment, plain, memoryview(bytearray(SEGMENT_BYTES))))


def read_into(
    calls: Calls, file: EncryptedContent, fd: int, deadline: Deadline, on_bytes: OnBytes, threads: int = THREADS
) -> None:
    """Write the plaintext to `fd`, keeping existing data that is already correct.

    After a failure, calling it again resumes the download.
    """
    try:
        with syncing_behind(fd) as on_written:
            for start, stop in _missing_ranges(calls, file, fd, deadline, lambda count: on_bytes(count, True)):
                for piece in read(calls, file, start, stop - start, deadline, fd, threads):
                    on_bytes(len(piece), False)
                    on_written(len(piece))
        os.ftruncate(fd, file.size)
    except BaseException as error:
        # Nothing can be resumed: a partial block cannot be verified, and corrupt content will not decrypt on a retry.
        if file.cid.is_leaf or isinstance(error, errors.Corrupt):
            os.ftruncate(fd, 0)
        raise


def _missing_ranges(
    calls: Calls, file: EncryptedContent, fd: int, deadline: Deadline, on_valid: Callable[[int], object]
) -> Iterator[tuple[int, int]]:
    """Yield the ranges to fetch. An empty file still yields one range, which authenticates its size."""
    if os.fstat(fd).st_size and file.size:
        load = matching_ranges.loader(calls, deadline)
        yield from matching_ranges.missing_ranges(fd, block_ranges(calls, file, load, deadline), on_valid)
        return
    os.ftruncate(fd, 0)
    yield 0, file.size


def read_index(calls: Calls, root: CID, key: bytes, deadline: Deadline) -> Iterator[IndexRow]:
    """Yield the rows of an encrypted directory's index. Raises Corrupt, Malformed, and NotFound if it has no index.

    The whole index is fetched first, because the node would not wait while the files of a long one are downloaded.
    """
    with tempfile.SpooledTemporaryFile(SPOOL_BYTES) as spool:
        for part in calls.stream(deadline, READ, ReadRange(f"{root}/{directory_index.NAME}", 0, None)):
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
