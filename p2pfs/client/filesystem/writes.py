"""Writes, copies and removes pins for the file system. Stored directories, dates and CIDs are read-only."""

import contextlib
import errno
import io
import math
import os
import stat
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from functools import partial
from typing import IO, Any, NamedTuple

from p2pfs import errors
from p2pfs.base.batched import batched_by_weight
from p2pfs.client.api.pin_tree import Item, Names, Source, os_error
from p2pfs.client.client import Client
from p2pfs.client.filesystem.reads import THREADS
from p2pfs.client.map_ahead import map_ahead
from p2pfs.client.rpc.request_stream import open_request
from p2pfs.client.upload import notes
from p2pfs.client.upload.receipts import Stored
from p2pfs.formats.source_notes import parents
from p2pfs.formats.version_refs import PIN_SCHEME
from p2pfs.local.file_selection import FileSelection, is_private
from p2pfs.pins.batch_verbs import PUTPINS, SmallPin, SmallPinOptions
from p2pfs.pins.verbs import STORE, UNPIN, ByRef, StoreOptions
from p2pfs.protocol import object_batch
from p2pfs.protocol.block_batch import BATCH_BYTES
from p2pfs.protocol.verbs import MAX_SMALL

_READ_ONLY = "this is part of a stored directory, or a version by its date or CID, and cannot be changed"
_MIN_WEIGHT = BATCH_BYTES / (object_batch.MAX_ITEMS - 1.5)
"""The least that a file weighs, so that a batch has room for its options."""


class Options(NamedTuple):
    """The options of `Client.store` that a file system applies to all its writes."""

    replicas: int | None = None
    parity: str | None = None
    keep: int | None = None
    expires_s: float | None = None
    chunker: str | None = None

    def updated(self, given: Mapping[str, Any]) -> Options:
        """Return them with those of one call. Libraries pass other arguments too, which are meant for S3."""
        if given.get("encrypt"):
            raise errors.Unsupported("p2pfs:// cannot encrypt; use Client.open")
        return self._replace(**{name: given[name] for name in self._fields if name in given})


class Writer:
    """Changes names with one set of options. An operation checks all its paths before it changes any."""

    def __init__(self, client: Client, options: Options) -> None:
        self._client, self._options = client, options

    def check(self, paths: Collection[str], is_exclusive: bool = False) -> None:
        """Raise OSError unless each path can be a file. A name below another one would hide a part of that."""
        for path in paths:
            if not path:
                raise os_error(errno.EISDIR, path)
            if any(it in paths for it in parents(path) if it):
                raise os_error(errno.ENOTDIR, path)
        for path, found in Names(self._client).lookup(paths, is_certain=is_exclusive).items():
            if is_exclusive and (found.cid or found.is_folder):
                raise os_error(errno.EEXIST, path)
            if found.root is not None and (found.inside or not found.is_name):
                raise os_error(errno.EACCES, path, _READ_ONLY)
            if found.type != "file" and (found.cid or found.is_folder):
                raise os_error(errno.EISDIR, path)

    def store(self, name: str, source: str | IO[bytes], is_hidden: bool = False, **more: Any) -> Stored:
        """Store one file whose path was checked. A stream that `is_hidden` counts as a private file."""
        if is_hidden:
            vars(source)["is_private"] = True
        return self._client.store(source, name=name, encrypt=False, preserve=False, **self._options._asdict(), **more)

    def write(self, files: Mapping[str, bytes | str]) -> Iterator[str]:
        """Store contents and local files under their checked names. Yield each name that is done."""
        sizes = {name: _size(it) for name, it in files.items()}
        small = batched_by_weight(
            (it for it in files if sizes[it] <= MAX_SMALL), lambda it: max(sizes[it], _MIN_WEIGHT), BATCH_BYTES
        )
        jobs: list[Callable[[], list[str]]] = [partial(self._write_small, names, files) for names in small]
        jobs += (partial(self._write_one, it, files[it]) for it in files if sizes[it] > MAX_SMALL)
        for names in map_ahead(jobs, THREADS):
            yield from names

    def _write_one(self, name: str, content: bytes | str) -> list[str]:
        if isinstance(content, bytes):
            self.store(name, io.BytesIO(content))
        elif os.path.isfile(content):
            self.store(name, content)
        else:
            with open(content, "rb") as file:
                self.store(name, file)
        return [name]

    def _write_small(self, names: list[str], files: Mapping[str, bytes | str]) -> list[str]:
        items: list[object_batch.BatchItem] = []
        left: list[str] = []
        for name in names:
            data, is_hidden = (it, False) if isinstance(it := files[name], bytes) else _read_start(it)
            if len(data) == _size(it) <= MAX_SMALL:
                items.append((SmallPin(name, is_hidden)._asdict(), data))
            else:  # it is changing, or does not know its size
                left.append(name)
        if items:
            options = SmallPinOptions(*self._options, self._client._secrets.settings.chunker)
            self._client._call(PUTPINS, object_batch.pack([(options._asdict(), None), *items]))
        for name in left:
            self._write_one(name, files[name])
        return names

    def copy(self, files: Mapping[str, tuple[Source, bool]]) -> None:
        """Pin stored files under checked names, without sending them. Each comes with whether it is private."""
        _run(partial(self._copy, name, *it) for name, it in files.items())

    def _copy(self, name: str, source: Source, is_hidden: bool) -> None:
        calls, deadline, selection = self._client._calls, self._client._deadline(), FileSelection()
        options = notes.announce(StoreOptions(name, **self._options._asdict()))
        selection.record_mode(b"", stat.S_IFREG | (0o600 if is_hidden else 0o644))
        with open_request(calls, STORE, options, deadline, None) as out:
            out.buffer_record("SAME", b"-", source.cid)
            notes.send(out, options, selection)
            out.end()


def names_of(items: Iterable[Item]) -> set[str]:
    """Return the names whose removal removes the items. Other content must go with the pin above it."""
    by_path = {it.path: it for it in items}
    names = {path for path, it in by_path.items() if it.is_pin}
    for path, item in by_path.items():
        if item.source is not None and not item.is_pin and names.isdisjoint(parents(path)):
            raise os_error(errno.EACCES, path, _READ_ONLY)
    return names


def remove(client: Client, names: Iterable[str]) -> None:
    """Remove names with all their versions."""
    def unpin(name: str) -> None:
        with contextlib.suppress(errors.NotFound):  # another worker was first
            client._call(UNPIN, ByRef(PIN_SCHEME + name))

    _run(partial(unpin, it) for it in names)


def _run(jobs: Iterable[Callable[[], None]]) -> None:
    for _ in map_ahead(jobs, THREADS):
        pass


def _size(content: bytes | str) -> float:
    if isinstance(content, bytes):
        return len(content)
    return info.st_size if stat.S_ISREG((info := os.stat(content)).st_mode) else math.inf


def _read_start(path: str) -> tuple[bytes, bool]:
    with open(path, "rb") as file:
        return file.read(MAX_SMALL + 1), is_private(os.fstat(file.fileno()).st_mode)
