"""Stores a file, stream or directory with client-side encryption. No plaintext leaves this process."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import IO, Any, NamedTuple

from p2pfs import errors
from p2pfs.client.answers import OnProgress
from p2pfs.client.download.encrypted_lines import LinesWriter
from p2pfs.client.local_files import local_path
from p2pfs.client.rpc.calls import Calls
from p2pfs.client.rpc.deadline import Deadline
from p2pfs.client.rpc.request_stream import RequestStream, outgoing
from p2pfs.client.secrets import Secrets
from p2pfs.client.thread_map import Job, in_order
from p2pfs.client.upload import send as upload_send
from p2pfs.client.upload.encrypt_file import SPOOL_BYTES, FileEncryptor, new_header
from p2pfs.client.upload.live_files import InLine, missing, refuse_nothing, steadily
from p2pfs.client.upload.receipts import Stored, receipt
from p2pfs.core.file_selection import FileSelection
from p2pfs.core.ipld.cid import CID, RAW
from p2pfs.core.ipld.directory import show
from p2pfs.crypt import attributes, index, keys, segments
from p2pfs.crypt.index import Row
from p2pfs.crypt.links import Link
from p2pfs.crypt.segments import KEY_BYTES, Cipher, Segment
from p2pfs.tree import Attributes, Event, Unread, attributes_of, hides_bytes, open_file, reading, scan

CHUNKER = "fixed-1MiB"
"""Makes each segment exactly one leaf, whatever the cluster's chunker setting is."""
ROOT = b"-"
"""The placeholder name of a root on the wire."""


class Root(NamedTuple):
    """The root key of encrypted content, and the key parameters that go into its link."""

    key: bytes
    kind: str = "link"
    salt: bytes = b""
    log_n: int = 0

    def link(self, cid: CID) -> Link:
        """Return the link for the stored CID."""
        return Link(cid, (), self.kind, self.key if self.kind == "link" else self.salt, self.log_n)


def new_root(secrets: Secrets, kind: str) -> Root:
    """Create a unique root key of the given kind."""
    if kind in ("link", "convergent"):
        return Root(os.urandom(KEY_BYTES))
    salt, log_n = os.urandom(keys.ROOT_SALT_BYTES), keys.SCRYPT_LOG_N if kind == "passphrase" else 0
    # The key does not depend on the CID, which is not known yet, so any CID will do.
    return Root(secrets.root_key(Link(CID(RAW, b""), (), kind, salt, log_n)), kind, salt, log_n)


def store(
    calls: Calls, source: str | os.PathLike[str] | IO[bytes], options: dict[str, Any], secrets: Secrets, kind: str,
    deadline: Deadline, progress: OnProgress | None, choice: FileSelection,
) -> Stored:
    """Encrypt and store a path or an open file. The pin is unnamed by default, so that nodes do not learn the name."""
    root = new_root(secrets, kind)
    secret = secrets.key_file() if kind == "convergent" else None
    options = {**options, "name": options["name"] or "", "chunker": options["chunker"] or CHUNKER}
    if not isinstance(source, (str, os.PathLike)):
        with outgoing(calls, "STORE", options, deadline, progress) as out:
            return _stored(out, Sealer(out, secret, choice).open_file(source, root), choice)
    path = local_path(source)
    events = scan(path, choice)
    first = next(events)
    size = upload_send.size_below(path, choice) if progress is not None else None
    if first.kind == "file":
        choice.keeps_attributes = False  # a single file has no encrypted metadata to hold them
    with outgoing(calls, "STORE", options, deadline, progress) as out:
        out.size = size
        sealer = Sealer(out, secret, choice)
        sent = sealer.path(first.path, root) if first.kind == "file" else sealer.tree(first, events, root)
        return _stored(out, sent, choice)


def _stored(out: RequestStream, sent: tuple[Root, int], choice: FileSelection) -> Stored:
    stored = receipt(out.end(), choice)
    root, size = sent
    return stored._replace(size=size, sha256=None, link=str(root.link(stored.cid)))


class Sealer:
    """Encrypts and sends the content of one store. With `secret`, file keys are convergent (derived from content)."""

    def __init__(self, out: RequestStream, secret: bytes | None, choice: FileSelection) -> None:
        self._out = out
        self._secret = secret
        self._choice = choice
        self._group = -1
        self._attributes: Attributes | None = None
        """Attributes of the last file, at the time it was read."""

    # --- roots: each method returns the root key and the plaintext size ------------------------------

    def open_file(self, file: IO[bytes], root: Root) -> tuple[Root, int]:
        """Send a file object, reading it in parallel if it is a whole regular file and sequentially otherwise."""
        fd = upload_send.whole_file(file)
        if fd is not None:
            self._out.size = os.fstat(fd).st_size
            key, size = self._file(ROOT, fd, root.key, "the file")
            return root._replace(key=key), size
        if self._secret is not None:
            raise errors.UsageError("a convergent key requires reading the content twice: store a file, not a stream")
        pieces = Whole(self._out, file)
        self._send(ROOT, in_order(_stream_jobs(Cipher(root.key, new_header()), pieces.read)))
        return root, pieces.done

    def path(self, path: bytes, root: Root) -> tuple[Root, int]:
        """Send the regular file at `path` as the root."""
        key, size = self._path(ROOT, path, root.key)
        return root._replace(key=key), size

    def tree(self, top: Event, events: Iterable[Event], root: Root) -> tuple[Root, int]:
        """Send the tree at `top`: numbered files in directories of 1024, then the index that holds their names."""
        import tempfile

        self._out.gather("DIR", ROOT)
        count = total = links = 0
        with tempfile.SpooledTemporaryFile(SPOOL_BYTES) as spool, tempfile.SpooledTemporaryFile(SPOOL_BYTES) as beside:
            written = IndexWriter(index.IndexCipher(root.key, new_header()), spool)
            kept = AttributesWriter(root.key, beside, _attributes(top))
            depth = 0
            for event in events:
                depth += {"enter": 1, "leave": -1}.get(event.kind, 0)
                if depth < 0:
                    break
                row = Row(event.kind, event.name.decode("utf-8"))
                if event.kind == "symlink":
                    row = row._replace(target=event.target.decode("utf-8", "surrogateescape"))
                    links += 1
                elif event.kind == "file":
                    self._enter_group(count // index.GROUP)
                    name = index.place(count).rpartition("/")[2].encode("ascii")
                    key = b""
                    with missing(self._choice, event.path):
                        key, size = self._path(name, event.path, os.urandom(KEY_BYTES))
                    if not key:
                        continue
                    row = row._replace(key=key, size=size)
                    count, total = count + 1, total + size
                written.add(row)
                if self._choice.keeps_attributes:
                    kept.add(self._attributes if event.kind == "file" else _attributes(event))
            refuse_nothing(self._choice, count + links)
            if self._group >= 0:
                self._out.gather("END")
            if self._choice.keeps_attributes:
                kept.close()
                self._send(attributes.NAME.encode("ascii"), kept.sealed())
            written.close()
            self._send(index.NAME.encode("ascii"), written.sealed())
        self._out.gather("END")
        return root, total

    def _enter_group(self, number: int) -> None:
        if number != self._group:
            if self._group >= 0:
                self._out.gather("END")
            self._out.gather("DIR", b"%d" % number)
            self._group = number

    # --- files ---------------------------------------------------------------------------------------

    def _path(self, name: bytes, path: bytes, key: bytes) -> tuple[bytes, int]:
        fd, shown = open_file(path), show(path)
        try:
            with reading(shown):
                is_of_unknown_size = hides_bytes(fd, os.fstat(fd).st_size)
            if is_of_unknown_size:
                raise Unread(f"{shown}: its size is not known, so give it through a pipe")
            return self._file(name, fd, key, shown, path)
        finally:
            os.close(fd)

    def _file(self, name: bytes, fd: int, key: bytes, shown: str, path: bytes = b"") -> tuple[bytes, int]:
        """Encrypt and send a regular file. Return its key and plaintext size. Raises Refused if it changes."""
        sealed = FileEncryptor(fd, shown, key, self._secret, self._out.stay)
        with InLine(self._out, name, may_be_small=name != ROOT) as file:
            def send(size: int) -> list[int]:
                self._attributes = attributes_of(os.fstat(fd))
                file.send(sealed.pieces(size))
                return sealed.sums

            steadily(self._choice, path, shown, fd, send, sealed.read_again)
        return sealed.key, sealed.size

    def _send(self, name: bytes, pieces: Iterable[bytes | memoryview]) -> None:
        with InLine(self._out, name, may_be_small=False) as file:
            file.send(pieces)


def _attributes(event: Event) -> Attributes | None:
    return None if event.found is None else attributes_of(event.found)


# --- streams -----------------------------------------------------------------------------------------

def _stream_jobs(cipher: Cipher, read: Callable[[int], bytes]) -> Iterator[Job]:
    """Yield encryption jobs, reading one segment ahead to know which one is the last."""
    number = start = 0
    data = read(segments.capacity(0))
    while True:
        following = read(segments.capacity(number + 1)) if len(data) == segments.capacity(number) else b""
        segment = Segment(number, start, len(data), not following)
        yield partial(cipher.seal, segment, data)
        if not following:
            return
        number, start, data = number + 1, start + len(data), following


class Whole:
    """Reads a file object in chunks of exactly the requested length, except for the last."""

    def __init__(self, out: RequestStream, file: IO[bytes]) -> None:
        self._pieces = upload_send.pieces(out, file)
        self._rest = b""
        self.done = 0

    def read(self, length: int) -> bytes:
        """Return `length` bytes, or fewer at the end of the file."""
        gathered = bytearray(self._rest)
        while len(gathered) < length and (piece := next(self._pieces, b"")):
            gathered += piece
        self._rest = bytes(gathered[length:])
        del gathered[length:]
        self.done += len(gathered)
        return bytes(gathered)


class IndexWriter(LinesWriter):
    """Writes the encrypted index of a directory."""

    def __init__(self, cipher: Cipher, file: IO[bytes]) -> None:
        super().__init__(cipher, file, index.head_line())

    def add(self, row: Row) -> None:
        """Append a row to the index."""
        self.add_line(index.row_line(row))


class AttributesWriter(LinesWriter):
    """Writes the encrypted modes and times of a directory, starting with its own."""

    def __init__(self, root_key: bytes, file: IO[bytes], top: Attributes | None) -> None:
        super().__init__(Cipher(attributes.key_of(root_key), new_header()), file, attributes.head_line())
        self.add(top)

    def add(self, kept: Attributes | None) -> None:
        """Append the attributes of the next row. None, for the end of a directory, adds nothing."""
        if kept is not None:
            self.add_line(attributes.line(*kept))
