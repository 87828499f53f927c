"""Writes, copies, moves and removes pins for the file system. Versions by their dates or CIDs are read-only."""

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
from p2pfs.catalog.history import NONE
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
from p2pfs.pins.batch_verbs import PUTPINS, Found, SmallPin, SmallPinOptions
from p2pfs.pins.verbs import RENAME, STORE, UNPIN, ByRef, RenameRequest, StoreOptions
from p2pfs.protocol import object_batch
from p2pfs.protocol.block_batch import BATCH_BYTES
from p2pfs.protocol.verbs import MAX_SMALL

_READ_ONLY = "this lies below a file, or is a version by its date, tag or CID, and cannot be changed"
_PART_OF_VERSION = "this is a version by its date, tag or CID, or a part of one, and cannot be changed"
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

    def __init__(self, client: Client, options: Options, is_exclusive: bool = False) -> None:
        """If it `is_exclusive`, it only creates files. Of several that race for one, the others get FileExistsError."""
        self._client, self._options, self._is_exclusive = client, options, is_exclusive

    def check(self, paths: Collection[str]) -> None:
        """Raise OSError unless each path can be a file."""
        for path in paths:
            if not path:
                raise os_error(errno.EISDIR, path)
            if any(it in paths for it in parents(path) if it):
                raise os_error(errno.ENOTDIR, path)
        for path, found in Names(self._client).lookup(paths, is_certain=False).items():
            if self._is_exclusive and (found.cid or found.is_folder):
                raise os_error(errno.EEXIST, path)
            is_below_file = found.inside and not found.is_in_directory
            if found.root is not None and (is_below_file or not found.is_name):
                raise os_error(errno.EACCES, path, _READ_ONLY)
            if found.type != "file" and (found.cid or found.is_folder):
                raise os_error(errno.EISDIR, path)

    def store(self, name: str, source: str | IO[bytes], **more: Any) -> Stored:
        """Store one file whose path was checked."""
        options: dict[str, Any] = self._options._asdict() | more | {"if_version": NONE if self._is_exclusive else None}
        try:
            return self._client.store(source, name=name, encrypt=False, preserve=False, **options)
        except errors.Changed:
            raise os_error(errno.EEXIST, name) from None

    def write(self, files: Mapping[str, bytes | str]) -> Iterator[str]:
        """Store contents and local files under their checked names. Yield each name that is done."""
        sizes = {name: _size(it) for name, it in files.items()}
        if self._is_exclusive:  # each has a condition, and so a request of its own
            sizes = dict.fromkeys(files, math.inf)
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

    def move(self, targets: Mapping[str, str]) -> None:
        """Rename pins with all their versions. A name that is both a source and a target makes way first."""
        left, rounds = dict(targets), []
        while ready := {name: to for name, to in left.items() if to not in left}:
            rounds.append(ready)
            left = {name: to for name, to in left.items() if name not in ready}
        if left:
            raise os_error(errno.EEXIST, next(iter(left)), "names cannot change places; move one of them aside first")
        found = Names(self._client).lookup([*targets, *targets.values()], is_certain=False)
        for name, to in targets.items():
            if _directory_above(name, found[name]) != _directory_above(to, found[to]):
                raise os_error(errno.EACCES, to, "nothing can be moved into a stored directory or out of one; copy it")
        for ready in rounds:
            _run(partial(self._move, name, to, found[to]) for name, to in ready.items())

    def _move(self, name: str, to: str, target: Found) -> None:
        replaces = target.cid is not None and not target.inside
        self._client._call(RENAME, RenameRequest(name, to, replaces=True, is_exact=True))
        if replaces and self._options.keep is not None:  # programs save by moving a new file over the old one
            self._client.remove(PIN_SCHEME + to, keep_last=self._options.keep)


def _directory_above(path: str, found: Found) -> str | None:
    return path.removesuffix(found.inside) if found.is_in_directory else None


def changeable(client: Client, items: Iterable[Item]) -> set[str]:
    """Return the names, and the paths in stored directories, whose removal or move takes all the items along."""
    by_path = {it.path: it for it in items if it.source is not None}
    names = {path for path, it in by_path.items() if it.is_pin}
    entries = [path for path in by_path.keys() - names if by_path.keys().isdisjoint(parents(path))]
    for path, found in Names(client).lookup(entries, is_certain=False).items():
        if not found.is_name:
            raise os_error(errno.EACCES, path, _PART_OF_VERSION)
    return names.union(entries)


def remove(client: Client, names: Iterable[str]) -> None:
    """Remove names with all their versions, and entries of stored directories."""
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
