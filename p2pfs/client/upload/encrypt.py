"""Stores a file, stream or directory with client-side encryption. No plaintext leaves this process."""

import hashlib
import os
import tempfile
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import IO, Any, NamedTuple

import xxhash

from p2pfs import errors
from p2pfs.client.download.encrypted_metadata import LinesWriter
from p2pfs.client.encryption_secrets import Secrets
from p2pfs.client.part_files import local_path
from p2pfs.client.rpc.calls import Calls, OnProgress
from p2pfs.client.rpc.deadline import Deadline
from p2pfs.client.rpc.request_stream import RequestStream, open_request
from p2pfs.client.thread_map import SegmentJob, map_ordered
from p2pfs.client.upload import notes, repeat
from p2pfs.client.upload import send as upload_send
from p2pfs.client.upload.changing_files import InlineSender, check_any_readable, skip_unreadable, steadily
from p2pfs.client.upload.receipts import Stored, parse_receipt
from p2pfs.formats.crypt import attributes, directory_index, keys, root_header, segments
from p2pfs.formats.crypt.directory_index import IndexRow
from p2pfs.formats.crypt.links import EncryptedLink
from p2pfs.formats.crypt.notes import seal
from p2pfs.formats.crypt.segments import KEY_BYTES, PREFIX_BYTES, SALT_BYTES, Cipher, Segment
from p2pfs.formats.ipld.cid import CID, RAW
from p2pfs.formats.ipld.directory import quote_name
from p2pfs.local.file_selection import FileSelection
from p2pfs.local.tree_walk import (
    Event,
    FileAttributes,
    ReadFailed,
    has_unsized_content,
    open_file,
    reading,
    scan,
    stat_attributes,
)
from p2pfs.pins.verbs import STORE, StoreOptions

CHUNKER = "fixed-1MiB"
"""Makes each segment exactly one leaf, whatever the cluster's chunker setting is."""
ROOT_NAME = b"-"
"""The placeholder name of a root on the wire."""


class StreamKey(NamedTuple):
    """The key of a root or of a file in it, and the parameters that go into a root's link and header."""

    key: bytes
    kind: str = "link"
    """That of the link."""
    salt: bytes = b""
    """Empty unless the key is derived from a key file or a passphrase."""
    log_n: int = 0
    wrapping_secret: bytes | None = None
    """For a convergent file, whose key follows from its content: the key file, under which its notes hold the key."""

    def new_header(self) -> bytes:
        """Return a header for the stream that this key encrypts."""
        if not self.salt:
            return new_header()
        return root_header.encode(self.salt, self.log_n, os.urandom(root_header.RANDOM_BYTES))

    def link(self, cid: CID) -> EncryptedLink:
        """Return the link for the stored CID."""
        return EncryptedLink(cid, (), self.kind, self.key if self.kind == "link" else self.salt, self.log_n)


def new_root_key(secrets: Secrets, kind: str) -> StreamKey:
    """Create a unique root key of the given kind."""
    if kind == "link":
        return StreamKey(os.urandom(KEY_BYTES))
    if kind == "convergent":  # either the key file or the link opens it
        return new_root_key(secrets, "key-file")._replace(kind="link")
    salt, log_n = os.urandom(keys.ROOT_SALT_BYTES), keys.SCRYPT_LOG_N if kind == "passphrase" else 0
    # The key does not depend on the CID, which is not known yet, so any CID will do.
    return StreamKey(secrets.root_key(EncryptedLink(CID(RAW, b""), (), kind, salt, log_n)), kind, salt, log_n)


def store(
    calls: Calls, source: str | os.PathLike[str] | IO[bytes], options: StoreOptions, secrets: Secrets, kind: str,
    deadline: Deadline, progress: OnProgress | None, selection: FileSelection,
) -> Stored:
    """Encrypt and store a path or an open file. The pin is unnamed by default, so that nodes do not learn the name."""
    # Each attempt has new keys, and so would be another version.
    send = partial(_store, calls, source, options, secrets, kind, deadline, progress, selection)
    return repeat.upload(source, selection, send, lambda: upload_send.has_no_commit(options))


def _store(
    calls: Calls, source: str | os.PathLike[str] | IO[bytes], options: StoreOptions, secrets: Secrets, kind: str,
    deadline: Deadline, progress: OnProgress | None, selection: FileSelection,
) -> Stored:
    root = new_root_key(secrets, kind)
    secret = secrets.key_file() if kind == "convergent" else None
    options = options._replace(chunker=options.chunker or CHUNKER)
    if not isinstance(source, (str, os.PathLike)):
        selection.keeps_attributes = False
        upload_send.record_file_object(selection, source)
        options = notes.announce(options)
        with open_request(calls, STORE, options, deadline, progress, route=repeat.route_for(source)) as out:
            sent = EncryptingSender(out, secret, selection).send_file_object(source, root)
            return _finish(out, options, sent, selection)
    path = local_path(source)
    events = scan(path, selection)
    first = next(events)
    size = upload_send.total_size(path, selection) if progress is not None else None
    if first.kind == "file":
        selection.keeps_attributes = False  # a single file has no encrypted metadata to hold them
    options = notes.announce(options)
    with open_request(calls, STORE, options, deadline, progress) as out:
        out.size = size
        sender = EncryptingSender(out, secret, selection)
        sent = sender.path(first.path, root) if first.kind == "file" else sender.send_tree(first, events, root)
        return _finish(out, options, sent, selection)


def store_object(
    calls: Calls, source: str | os.PathLike[str] | IO[bytes] | Event, name: str, options: StoreOptions,
    deadline: Deadline, progress: OnProgress | None, selection: FileSelection, is_private: bool = False,
) -> Stored:
    """Encrypt a file with a new key and store it as the object `name`. The node wraps the key with a master key."""
    options = options._replace(chunker=CHUNKER, sha256=False)

    def send() -> tuple[Stored, bytes]:
        root = StreamKey(os.urandom(KEY_BYTES))
        file = next(scan(local_path(source), selection)) if isinstance(source, (str, os.PathLike)) else source
        with open_request(calls, STORE, options, deadline, progress, route=repeat.route_for(source)) as out:
            sender = EncryptingSender(out, None, selection)
            if isinstance(file, Event):
                out.size = file.size
                sent = sender.path(file.path, root)
            else:
                upload_send.record_file_object(selection, file)
                sent = sender.send_file_object(file, root)
            return _finish(out, options, sent, selection), root.key

    stored, key = repeat.upload(source, selection, send, lambda: upload_send.has_no_commit(options))
    if not options.dry_run:
        upload_send.link_object(calls, stored.cid, name, is_private or selection.is_root_private, deadline, key)
    return stored._replace(name=name, link=None)


def _finish(
    out: RequestStream[Any], options: StoreOptions, sent: tuple[StreamKey, int], selection: FileSelection
) -> Stored:
    root, size = sent
    seal_notes = partial(seal, root.key, secret=root.wrapping_secret, is_empty=size == 0)
    notes.send(out, options, selection, seal_notes)
    stored = parse_receipt(out.end(), selection)
    return stored._replace(size=size, sha256=None, link=str(root.link(stored.cid)))


class EncryptingSender:
    """Encrypts and sends the content of one store. With `secret`, file keys are convergent (derived from content)."""

    def __init__(self, out: RequestStream[Any], secret: bytes | None, selection: FileSelection) -> None:
        self._out = out
        self._secret = secret
        self._selection = selection
        self._group = -1
        self._attributes: FileAttributes | None = None
        """Attributes of the last file, at the time it was read."""

    # --- roots: each method returns the root key and the plaintext size ------------------------------

    def send_file_object(self, file: IO[bytes], root: StreamKey) -> tuple[StreamKey, int]:
        """Send a file object, reading it in parallel if it is a whole regular file and sequentially otherwise."""
        fd = upload_send.regular_file_fd(file)
        if fd is not None:
            self._out.size = os.fstat(fd).st_size
            key, size = self._send_file(ROOT_NAME, fd, root, "the file")
            return root._replace(key=key, wrapping_secret=self._secret), size
        if self._secret is not None:
            raise errors.UsageError("a convergent key requires reading the content twice: store a file, not a stream")
        reader = ChunkReader(self._out, file)
        self._send(ROOT_NAME, map_ordered(_stream_jobs(Cipher(root.key, root.new_header()), reader.read)))
        return root, reader.done

    def path(self, path: bytes, root: StreamKey) -> tuple[StreamKey, int]:
        """Send the regular file at `path` as the root."""
        key, size = self._send_path(ROOT_NAME, path, root)
        return root._replace(key=key, wrapping_secret=self._secret), size

    def send_tree(self, top: Event, events: Iterable[Event], root: StreamKey) -> tuple[StreamKey, int]:
        """Send the tree at `top`: numbered files in directories of 1024, then the index that holds their names."""
        self._out.buffer_record("DIR", ROOT_NAME)
        count = total = links = 0
        with (
            tempfile.SpooledTemporaryFile(SPOOL_BYTES) as spool,
            tempfile.SpooledTemporaryFile(SPOOL_BYTES) as attrs_spool,
        ):
            index_writer = IndexWriter(directory_index.IndexCipher(root.key, root.new_header()), spool)
            attrs_writer = AttributesWriter(root.key, attrs_spool, _attributes(top))
            depth = 0
            for event in events:
                depth += {"enter": 1, "leave": -1}.get(event.kind, 0)
                if depth < 0:
                    break
                row = IndexRow(event.kind, event.name.decode("utf-8"))
                if event.kind == "symlink":
                    row = row._replace(target=event.target.decode("utf-8", "surrogateescape"))
                    links += 1
                elif event.kind == "file":
                    self._enter_group(count // directory_index.GROUP)
                    name = directory_index.stream_path(count).rpartition("/")[2].encode("ascii")
                    key = b""
                    with skip_unreadable(self._selection, event.path):
                        key, size = self._send_path(name, event.path, StreamKey(os.urandom(KEY_BYTES)))
                    if not key:
                        continue
                    row = row._replace(key=key, size=size)
                    count, total = count + 1, total + size
                index_writer.add(row)
                if self._selection.keeps_attributes:
                    attrs_writer.add(self._attributes if event.kind == "file" else _attributes(event))
            check_any_readable(self._selection, count + links)
            if self._group >= 0:
                self._out.buffer_record("END")
            if self._selection.keeps_attributes:
                attrs_writer.close()
                self._send(attributes.NAME.encode("ascii"), attrs_writer.ciphertext())
            index_writer.close()
            self._send(directory_index.NAME.encode("ascii"), index_writer.ciphertext())
        self._out.buffer_record("END")
        return root, total

    def _enter_group(self, number: int) -> None:
        if number != self._group:
            if self._group >= 0:
                self._out.buffer_record("END")
            self._out.buffer_record("DIR", b"%d" % number)
            self._group = number

    # --- files ---------------------------------------------------------------------------------------

    def _send_path(self, name: bytes, path: bytes, key: StreamKey) -> tuple[bytes, int]:
        fd, label = open_file(path), quote_name(path)
        try:
            with reading(label):
                size_unknown = has_unsized_content(fd, os.fstat(fd).st_size)
            if size_unknown:
                raise ReadFailed(f"{label}: its size is not known, so give it through a pipe")
            return self._send_file(name, fd, key, label, path)
        finally:
            os.close(fd)

    def _send_file(self, name: bytes, fd: int, key: StreamKey, label: str, path: bytes = b"") -> tuple[bytes, int]:
        """Encrypt and send a regular file. Return its key and plaintext size. Raises Refused if it changes."""
        encryptor = FileEncryptor(fd, label, key, self._secret, self._out.keepalive)
        with InlineSender(self._out, name, may_be_small=name != ROOT_NAME) as file:
            def send(size: int) -> list[int]:
                self._attributes = stat_attributes(os.fstat(fd))
                file.send(encryptor.chunks(size))
                return encryptor.checksums

            steadily(self._selection, path, label, fd, send, encryptor.reread_checksums)
        return encryptor.key, encryptor.size

    def _send(self, name: bytes, pieces: Iterable[bytes | memoryview]) -> None:
        with InlineSender(self._out, name, may_be_small=False) as file:
            file.send(pieces)


def _attributes(event: Event) -> FileAttributes | None:
    return None if event.info is None else stat_attributes(event.info)


# --- streams -----------------------------------------------------------------------------------------

def _stream_jobs(cipher: Cipher, read: Callable[[int], bytes]) -> Iterator[SegmentJob]:
    """Yield encryption jobs, reading one segment ahead to know which one is the last."""
    number = start = 0
    data = read(segments.capacity(0))
    while True:
        next_data = read(segments.capacity(number + 1)) if len(data) == segments.capacity(number) else b""
        segment = Segment(number, start, len(data), not next_data)
        yield partial(cipher.encrypt, segment, data)
        if not next_data:
            return
        number, start, data = number + 1, start + len(data), next_data


class ChunkReader:
    """Reads a file object in chunks of exactly the requested length, except for the last."""

    def __init__(self, out: RequestStream[Any], file: IO[bytes]) -> None:
        self._pieces = upload_send.stream_chunks(out, file)
        self._rest = b""
        self.done = 0

    def read(self, length: int) -> bytes:
        """Return `length` bytes, or fewer at the end of the file."""
        buffer = bytearray(self._rest)
        while len(buffer) < length and (piece := next(self._pieces, b"")):
            buffer += piece
        self._rest = bytes(buffer[length:])
        del buffer[length:]
        self.done += len(buffer)
        return bytes(buffer)


class IndexWriter(LinesWriter):
    """Writes the encrypted index of a directory."""

    def __init__(self, cipher: Cipher, file: IO[bytes]) -> None:
        super().__init__(cipher, file, directory_index.header_line())

    def add(self, row: IndexRow) -> None:
        """Append a row to the index."""
        self.add_line(directory_index.row_line(row))


class AttributesWriter(LinesWriter):
    """Writes the encrypted modes and times of a directory, starting with its own."""

    def __init__(self, root_key: bytes, file: IO[bytes], top: FileAttributes | None) -> None:
        super().__init__(Cipher(attributes.derive_key(root_key), new_header()), file, attributes.header_line())
        self.add(top)

    def add(self, attrs: FileAttributes | None) -> None:
        """Append the attributes of the next row. None, for the end of a directory, adds nothing."""
        if attrs is not None:
            self.add_line(attributes.encode_line(*attrs))


# --- one file -----------------------------------------------------------------------------------------
# Encrypts a regular file segment by segment, and can start over if the file changed meanwhile.

SPOOL_BYTES = 1024 * 1024
"""Bytes of an index or of digests kept in memory. More spills to an anonymous temporary file.

Only digests are written there unencrypted, and only for convergent files over 32 GiB.
"""
DIGEST_BYTES = 32


class FileEncryptor:
    """Encrypts one open file. With `secret`, the key is convergent (derived from the content)."""

    def __init__(
        self, fd: int, label: str, key: StreamKey, secret: bytes | None, keepalive: Callable[[], None]
    ) -> None:
        """`keepalive` is called to send keepalives during long periods without output."""
        self.key = key.key
        self._new_header = key.new_header
        self.size = 0
        """Plaintext size in the last pass."""
        self.checksums: list[int] = []
        """Checksums of the segments, which show whether two passes read the same data."""
        self._fd = fd
        self._label = label
        self._secret = secret
        self._keepalive = keepalive

    def chunks(self, size: int) -> Iterator[memoryview]:
        """Yield the ciphertext of the first `size` bytes. Raises Unread if the file has shrunk."""
        self.size, self.checksums = size, [0] * sum(1 for _ in segments.segments(size))
        with tempfile.SpooledTemporaryFile(SPOOL_BYTES) as digests:
            if self._secret is None:
                cipher = Cipher(self.key, self._new_header())
                expected: Iterator[bytes] = iter(bytes, None)  # endless empty digests
            else:
                self.key = self._content_key(self._secret, size, digests)
                cipher = Cipher(self.key, keys.convergent_header(self.key))
                expected = iter(partial(digests.read, DIGEST_BYTES), b"")
            pairs = zip(segments.segments(size), expected, strict=False)
            yield from map_ordered(partial(self._encrypt, cipher, *pair) for pair in pairs)

    def reread_checksums(self, size: int) -> list[int]:
        """Reread the first `size` bytes and return their current checksums."""
        return [xxhash.xxh3_64_intdigest(self._read(segment)) for segment in segments.segments(size)]

    def _content_key(self, secret: bytes, size: int, digests: IO[bytes]) -> bytes:
        """Derive the key in a first pass. Segment digests are saved to check that the second encrypts the same data."""
        file_hash = hashlib.sha256()
        for digest in map_ordered(partial(self._digest, one) for one in segments.segments(size)):
            file_hash.update(digest)
            digests.write(digest)
            self._keepalive()
        digests.seek(0)
        return keys.convergent_key(secret, file_hash.digest())

    def _read(self, segment: Segment) -> bytes:
        with reading(self._label):
            data = os.pread(self._fd, segment.length, segment.start)
            while len(data) < segment.length:
                piece = os.pread(self._fd, segment.length - len(data), segment.start + len(data))
                if not piece:
                    raise ReadFailed(f"{self._label} became shorter while it was read; store it again")
                data += piece
            return data

    def _digest(self, segment: Segment, out: memoryview) -> memoryview:
        out[:DIGEST_BYTES] = hashlib.sha256(self._read(segment)).digest()
        return out[:DIGEST_BYTES]

    def _encrypt(self, cipher: Cipher, segment: Segment, digest: bytes, out: memoryview) -> memoryview:
        data = self._read(segment)
        # Never encrypt different data under the first pass's key and nonce, because that would leak both plaintexts.
        if digest and hashlib.sha256(data).digest() != digest:
            raise ReadFailed(f"{self._label} was changed between the two read passes; store it again")
        self.checksums[segment.number] = xxhash.xxh3_64_intdigest(data)
        return cipher.encrypt(segment, data, out)


def new_header() -> bytes:
    """Return a stream header with a fresh random salt and nonce prefix."""
    return segments.new_header(os.urandom(SALT_BYTES + PREFIX_BYTES))
