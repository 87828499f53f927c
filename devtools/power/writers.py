"""Clients that write until the power goes, and know what each of their names may hold afterwards."""

import abc
import collections
import contextlib
import http.client
import io
import random
import tempfile
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from devtools.harness.s3 import S3Client, S3Response
from devtools.power.machines import Machine
from p2pfs import errors

BUCKET = "/power"
NAMES = 12
"""How many names a writer keeps."""
SMALL_SIZES, LARGE_SIZES = (1000, 4096, 16_000, 60_000), (300_000, 1_200_000, 3_300_000)
FILE_BYTES = 3000


class DataLoss(Exception):
    """Something is unreadable, wrong or damaged after a cut. The message has the evidence."""


class Unavailable(Exception):
    """A request failed in a way that a cut explains. After the recovery, that is a loss."""


class Content(NamedTuple):
    """Bytes that can be generated again."""

    seed: int
    size: int

    def data(self) -> bytes:
        """Return the bytes."""
        return random.Random(self.seed).randbytes(self.size)


class Writer(abc.ABC):
    """One client with names of its own. None stands for a name that was removed or never written."""

    def __init__(self, prefix: str, machine: Machine, sizes: tuple[int, ...], seed: int) -> None:
        self.acknowledged = 0
        self._prefix = prefix
        self._machine = machine
        self._sizes = sizes
        self._chance = random.Random(seed)
        self._allowed: dict[str, set[Content | None]] = {}
        """The last acknowledged content of each name, and that of later writes without a response."""
        self._abandoned = collections.deque[Content](maxlen=NAMES)
        """Storing these again relies on blocks that are garbage, or were left by an interrupted write."""

    def run(self, stop: threading.Event, full_speed: threading.Event) -> None:
        """Write until `stop` is set. A failed write is repeated, so that only one name is in doubt."""
        while not stop.is_set():
            name, content = self._choose()
            allowed = self._allowed.setdefault(name, {None})
            self._abandoned.extend(filter(None, allowed))
            allowed.add(content)
            while not self._is_acknowledged(name, content):
                if stop.wait(0.3):
                    self._abandoned.extend(filter(None, [content]))
                    return
            self._allowed[name] = {content}
            self.acknowledged += 1
            full_speed.wait(2.0)

    def _is_acknowledged(self, name: str, content: Content | None) -> bool:
        with contextlib.suppress(Unavailable), _classified_errors():
            self._write(name, content)
            return True
        return False

    def _content(self) -> Content:
        if self._abandoned and self._chance.random() < 0.25:
            return self._abandoned.pop()
        return Content(self._chance.getrandbits(64), self._chance.choice(self._sizes))

    def verify(self, through: Machine) -> int:
        """Read all names, and return their number. Raises DataLoss."""
        for name, allowed in self._allowed.items():
            try:
                with _classified_errors():
                    found = self._read(name, through)
            except Unavailable as error:
                raise DataLoss(f"{name} cannot be read through {through.node.name}: {error}") from error
            if not any(found == (it and it.data()) for it in allowed):
                state = "is missing" if found is None else f"has other content, of {len(found)} bytes,"
                raise DataLoss(f"{name} {state} at {through.node.name}; it should be one of {allowed}")
        count = len(self._allowed)
        self._allowed = {name: it for name, it in self._allowed.items() if it != {None}}
        return count

    @abc.abstractmethod
    def _choose(self) -> tuple[str, Content | None]:
        """Return the next write."""

    @abc.abstractmethod
    def _write(self, name: str, content: Content | None) -> None: ...

    @abc.abstractmethod
    def _read(self, name: str, through: Machine) -> bytes | None: ...


class ObjectWriter(Writer):
    """Puts, overwrites and deletes S3 objects, some by multipart uploads."""

    def _choose(self) -> tuple[str, Content | None]:
        name = f"{BUCKET}/{self._prefix}-{self._chance.randrange(NAMES)}"
        return name, self._content() if self._chance.random() < 0.85 else None

    def _write(self, name: str, content: Content | None) -> None:
        s3 = S3Client([self._machine.s3_port])
        if content is None:
            succeeded(s3("DELETE", name))
        elif content.seed % 5:
            succeeded(s3("PUT", name, content.data()))
        else:
            upload = {"uploadId": succeeded(s3("POST", name, query={"uploads": ""})).texts("UploadId")[0]}
            etag = succeeded(s3("PUT", name, content.data(), upload | {"partNumber": "1"})).headers["ETag"]
            part = f"<Part><PartNumber>1</PartNumber><ETag>{etag}</ETag></Part>"
            succeeded(s3("POST", name, f"<CompleteMultipartUpload>{part}</CompleteMultipartUpload>".encode(), upload))

    def _read(self, name: str, through: Machine) -> bytes | None:
        response = S3Client([through.s3_port])("GET", name)
        return None if response.status == 404 else succeeded(response).body


class FileWriter(Writer):
    """Stores files under new names, and removes them."""

    def _choose(self) -> tuple[str, Content | None]:
        stored = [name for name, allowed in self._allowed.items() if None not in allowed]
        if len(stored) >= NAMES:
            return self._chance.choice(stored), None
        return f"{self._prefix}-{self._chance.getrandbits(48):x}", self._content()

    def _write(self, name: str, content: Content | None) -> None:
        with self._machine.client() as client:
            if content is None:
                client.remove(name)
            else:
                with self._source(content.data()) as source:
                    client.store(source, name=name)

    def _source(self, data: bytes) -> contextlib.AbstractContextManager[Path | io.BytesIO]:
        return io.BytesIO(data)

    def _read(self, name: str, through: Machine) -> bytes | None:
        with through.client() as client, tempfile.TemporaryDirectory(dir="/dev/shm") as folder:
            if not list(client.names(pattern=name)):
                return None
            client.get(name, Path(folder, name))
            return b"".join(it.read_bytes() for it in sorted(Path(folder).rglob("*")) if it.is_file())


class FolderWriter(FileWriter):
    """Stores each content as a directory of small files, whose blocks are written in batches."""

    def _source(self, data: bytes) -> contextlib.AbstractContextManager[Path]:
        return small_files(data)


@contextlib.contextmanager
def small_files(data: bytes) -> Iterator[Path]:
    """Yield a directory with the data in pieces."""
    with tempfile.TemporaryDirectory(dir="/dev/shm") as folder:
        for offset in range(0, len(data), FILE_BYTES):
            Path(folder, f"{offset:09}").write_bytes(data[offset : offset + FILE_BYTES])
        yield Path(folder)


WRITERS = (
    *[(ObjectWriter, SMALL_SIZES)] * 3, (ObjectWriter, LARGE_SIZES), (FileWriter, SMALL_SIZES + LARGE_SIZES),
    (FolderWriter, SMALL_SIZES),
)


def succeeded(response: S3Response) -> S3Response:
    """Return a successful response. Raises Unavailable if a power cut may explain the error; DataLoss, RuntimeError."""
    status, code = response.outcome
    if status < 300 and not code:
        return response
    if code == "InvalidAccessKeyId":
        raise DataLoss("the access key is missing")
    is_explained = status in (200, 503, 507) or b"damaged replicas" in response.body  # a cut disk returns EIO
    raise (Unavailable if is_explained else RuntimeError)(f"{status} {response.body[:500]!r}")


@contextlib.contextmanager
def _classified_errors() -> Iterator[None]:
    try:
        yield
    except errors.InternalError as error:
        raise RuntimeError(f"an internal error: {error}") from error
    except (errors.P2pfsError, OSError, http.client.HTTPException) as error:
        raise Unavailable(repr(error)) from error
