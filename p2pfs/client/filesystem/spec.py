"""The class that fsspec loads for `p2pfs://`."""

import datetime
import errno
import os
import shutil
from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from typing import Any

from fsspec.callbacks import DEFAULT_CALLBACK, Callback
from fsspec.compression import compr
from fsspec.core import get_compression
from fsspec.utils import isfilelike

from p2pfs import errors
from p2pfs.client.api.pin_tree import Item, Names, os_error
from p2pfs.client.client import Client
from p2pfs.client.filesystem import reads, writes
from p2pfs.client.filesystem.files import Compressing, DeferredWriter, Reader
from p2pfs.client.filesystem.gather import Gatherer
from p2pfs.client.filesystem.reads import Wanted
from p2pfs.client.filesystem.tree import Plan, Tree
from p2pfs.client.upload.writer import VersionWriter
from p2pfs.protocol.verbs import MAX_SMALL

MAX_IDLE = 32
"""Libraries call from many threads, and a TLS connection costs more than a small file."""


class P2pfsFileSystem(Tree):
    """The pins of a cluster as a file system, in which each write is a new version (docs/reference/PYTHON.md)."""

    def __init__(
        self, address: str | os.PathLike[str] | Sequence[str] | None = None, *,
        tls_dir: str | os.PathLike[str] | None = None, timeout_s: float | None = None, cluster: str | None = None,
        failover: bool = True, offline: bool = False, replicas: int | None = None, parity: str | None = None,
        keep: int | None = None, expires_s: float | None = None, chunker: str | None = None,
        encrypt: bool | None = None, **kwargs: Any,
    ) -> None:
        """The first six arguments are those of `Client`, and the others those of `Client.store`."""
        if secrets := kwargs.keys() & {"passphrase", "key_file"}:  # fsspec would pickle them
            raise errors.Unsupported(f"p2pfs:// takes no {secrets.pop()}; for encrypted content, use Client.open")
        super().__init__(**kwargs)
        self.client = Client(
            address, tls_dir=tls_dir, timeout_s=timeout_s, cluster=cluster, failover=failover, offline=offline
        )
        self.client._calls.pool.max_idle = MAX_IDLE
        self.names = Names(self.client)
        self._options = writes.Options(replicas, parity, keep, expires_s, chunker).updated({"encrypt": encrypt})
        self._encrypt = encrypt
        self._gatherer = Gatherer(lambda files: self._write(files, "overwrite", DEFAULT_CALLBACK, {}))

    def modified(self, path: str) -> datetime.datetime:
        """Return when the version was stored. For a folder of names, or a CID without a pin, that is 1970."""
        return datetime.datetime.fromtimestamp(self.info(path).get("mtime") or 0, datetime.UTC)

    created = modified

    def open(
        self, path: str, mode: str = "rb", block_size: int | None = None, cache_options: dict[str, Any] | None = None,
        compression: str | None = None, **kwargs: Any,
    ) -> Any:
        """As in fsspec, which leaves it to the garbage collector to close the file below a compressor."""
        if "r" in mode or "b" not in mode or not (codec := get_compression(path, compression)):
            return super().open(path, mode, block_size, cache_options, compression, **kwargs)
        return Compressing(file := super().open(path, mode, **kwargs), compr[codec](file, mode=mode[0]))

    def _open(
        self, path: str, mode: str = "rb", block_size: int | None = None, autocommit: bool = True,
        cache_options: dict[str, Any] | None = None, cache_type: str | None = None, **kwargs: Any,
    ) -> Reader | VersionWriter:
        if mode == "rb":
            options = {"block_size": block_size, "cache_type": cache_type, "cache_options": cache_options}
            return Reader(self, self.names.item(path), options)
        if mode not in ("wb", "xb", "ab"):
            raise ValueError(f"mode {mode!r}: a file is read, written or appended to")
        writer = self._writer({path}, mode == "xb", kwargs)
        store = partial(writer.store, path, like=kwargs.get("like"), append=mode == "ab")
        return (VersionWriter if autocommit else DeferredWriter)(path, store)

    # --- reading -------------------------------------------------------------------------------------

    def cat_file(self, path: str, start: int | None = None, end: int | None = None, **kwargs: Any) -> bytes:
        """Return a file, or a slice of it."""
        return reads.read_one(self.client, Wanted.of(path, self._item(path), start, end))

    def cat(
        self, path: Any, recursive: bool = False, on_error: str = "raise", start: int | None = None,
        end: int | None = None, **kwargs: Any,
    ) -> Any:
        """Return a file, or for a list, a glob or a directory the files by their paths."""
        plan = Plan(self.client)
        paths = plan.expand_path(path, recursive, **kwargs)
        if not isinstance(path, list) and paths == [self._strip_protocol(path)] and not plan.isdir(paths[0]):
            return reads.read_one(self.client, Wanted.of(paths[0], plan._item(paths[0]), start, end))
        if recursive:
            paths = [it for it in paths if not plan.isdir(it)]
        elif paths == [self._strip_protocol(path)]:
            raise os_error(errno.EISDIR, paths[0])
        outcomes = self._read(plan.names, [(it, start, end) for it in paths], on_error)
        return {
            name: it for name, it in zip(paths, outcomes, strict=True) if on_error == "return" or isinstance(it, bytes)
        }

    def cat_ranges(
        self, paths: list[str], starts: Any, ends: Any, max_gap: int | None = None, on_error: str = "return",
        **kwargs: Any,
    ) -> list[bytes | Exception]:
        """Return slices of files. `max_gap` has no use, since the ranges of a file share a request anyway."""
        if not isinstance(paths, list):
            raise TypeError("paths must be a list")
        starts, ends = (it if isinstance(it, Iterable) else [it] * len(paths) for it in (starts, ends))
        return self._read(self.names, list(zip(self._strip_protocol(paths), starts, ends, strict=True)), on_error)

    def _read(
        self, names: Names, slices: list[tuple[str, int | None, int | None]], on_error: str
    ) -> list[bytes | Exception]:
        items, wanted = names.items(it[0] for it in slices), list[Wanted | OSError]()
        for path, start, end in slices:
            try:
                wanted.append(Wanted.of(path, items[path], start, end))
            except OSError as error:
                if on_error == "raise":
                    raise
                wanted.append(error)
        found: dict[Wanted, bytes | Exception] = {}
        for it, outcome in reads.read(self.client, (it for it in wanted if isinstance(it, Wanted))):
            if isinstance(outcome, Exception) and on_error != "return":  # only what is not there may be omitted
                raise outcome
            found[it] = outcome
        return [found[it] if isinstance(it, Wanted) else it for it in wanted]

    def get(
        self, rpath: Any, lpath: Any, recursive: bool = False, callback: Callback = DEFAULT_CALLBACK,
        maxdepth: int | None = None, **kwargs: Any,
    ) -> None:
        """Download files."""
        (plan := Plan(self.client)).get(rpath, lpath, recursive, maxdepth=maxdepth)
        self._download(plan, plan.pairs, callback)

    def get_file(
        self, rpath: str, lpath: Any = None, callback: Callback = DEFAULT_CALLBACK, outfile: Any = None, **kwargs: Any
    ) -> None:
        """Download one file, to a path or into a file object."""
        if outfile is not None or isfilelike(lpath):
            super().get_file(rpath, lpath, callback, outfile, **kwargs)
        else:
            self._download(self, [(rpath, lpath)], DEFAULT_CALLBACK)
            _report_whole(callback, lpath)

    def _download(self, tree: Tree, pairs: list[tuple[str, Any]], callback: Callback) -> None:
        pairs = [(self._strip_protocol(path), os.path.abspath(local)) for path, local in pairs]
        items = tree.names.items(path for path, _ in pairs)
        folders = {local for path, local in pairs if (it := items[path]) and it.type == "directory"}
        files = {local: (path, Wanted.of(path, items[path])) for path, local in pairs if local not in folders}
        public = self._public(items[path] for path, it in files.values() if it.is_small)
        for folder in folders | set(map(os.path.dirname, files)):
            os.makedirs(folder, exist_ok=True)
        callback.set_size(len(files))
        for _ in reads.download(self.client, [(it, local, path not in public) for local, (path, it) in files.items()]):
            callback.relative_update()

    def _public(self, items: Iterable[Item | None]) -> set[str]:
        """Return the paths of the files that other users could read at their source. A listing does not say that."""
        cids = {it.path: it.source.cid for it in items if it and it.source}
        return {path for path, it in self.names.lookup(cids).items() if it.cid == cids[path] and not it.is_private}

    # --- writing -------------------------------------------------------------------------------------

    def _writer(self, paths: Mapping[str, object] | set[str], is_exclusive: bool, given: Any) -> writes.Writer:
        if self.client._secrets.key_source(self._encrypt) is not None:
            raise errors.Refused(
                "client.ini has encrypt = always, and p2pfs:// cannot encrypt; use Client.open, or give the file "
                "system encrypt=False"
            )
        writer = writes.Writer(self.client, self._options.updated(given), is_exclusive)
        writer.check(paths)
        return writer

    def pipe(self, path: Any, value: Any = None, mode: str = "overwrite", **kwargs: Any) -> None:
        """Store bytes at a path, or each value of a dictionary at its key."""
        values = path if isinstance(path, dict) else {path: value}
        files = {
            self._strip_protocol(name): it if isinstance(it, bytes) else bytes(memoryview(it))
            for name, it in values.items()
        }
        is_plain = mode == "overwrite" and not kwargs and not self._intrans
        if is_plain and len(files) == 1 and sum(map(len, files.values())) <= MAX_SMALL:
            self._gatherer.write(*files.popitem())
        else:
            self._write(files, mode, DEFAULT_CALLBACK, kwargs)

    def pipe_file(self, path: str, value: Any, mode: str = "overwrite", **kwargs: Any) -> None:
        """Store bytes at a path."""
        self.pipe(path, value, mode, **kwargs)

    def put(
        self, lpath: Any, rpath: Any, recursive: bool = False, callback: Callback = DEFAULT_CALLBACK,
        maxdepth: int | None = None, mode: str = "overwrite", **kwargs: Any,
    ) -> None:
        """Store local files, each under a name of its own."""
        (plan := Plan(self.client)).put(lpath, rpath, recursive, maxdepth=maxdepth)
        files = {self._strip_protocol(path): os.fspath(it) for it, path in plan.pairs if not os.path.isdir(it)}
        self._write(files, mode, callback, kwargs)

    def put_file(
        self, lpath: Any, rpath: str, callback: Callback = DEFAULT_CALLBACK, mode: str = "overwrite", **kwargs: Any
    ) -> None:
        """Store one local file."""
        self.put([lpath], [rpath], mode=mode, **kwargs)
        _report_whole(callback, lpath)

    def _write(self, files: Mapping[str, bytes | str], mode: str, callback: Callback, given: Any) -> None:
        writer = self._writer(files, mode == "create", given)
        callback.set_size(len(files))
        if self._intrans:
            self.transaction.files.append(_DeferredWrite(writer, files))
            return
        for _ in writer.write(files):
            callback.relative_update()

    def copy(
        self, path1: Any, path2: Any, recursive: bool = False, maxdepth: int | None = None,
        on_error: str | None = None, **kwargs: Any,
    ) -> None:
        """Give files further names. No content is sent."""
        (plan := Plan(self.client)).copy(path1, path2, recursive, maxdepth)
        self._copy(plan, on_error == "ignore" or (recursive and not on_error), kwargs)

    def _copy(self, plan: Plan, skips_absent: bool, given: Any) -> None:
        pairs = {self._strip_protocol(target): self._strip_protocol(source) for source, target in plan.pairs}
        items = plan.names.items(pairs.values())
        files = {
            target: (path, Wanted.of(path, item).source) for target, path in pairs.items()
            if (item.type != "directory" if (item := items[path]) else not skips_absent)
        }
        if same := [target for target, (path, _) in files.items() if target == path]:
            raise shutil.SameFileError(f"{same[0]!r} cannot be copied or moved to itself")
        public = self._public(items[path] for path, _ in files.values())
        self._writer(files, False, given).copy({name: (it, path not in public) for name, (path, it) in files.items()})

    def cp_file(self, path1: str, path2: str, **kwargs: Any) -> None:
        """Give a file a further name."""
        self.copy([path1], [path2], **kwargs)

    def mv(self, path1: Any, path2: Any, recursive: bool = False, maxdepth: int | None = None, **kwargs: Any) -> None:
        """Rename pins, with all their versions. fsspec would expand `path1` anew, and so remove other files."""
        (plan := Plan(self.client)).mv(path1, path2, recursive, maxdepth)
        pairs = [(self._strip_protocol(source), self._strip_protocol(target)) for source, target in plan.pairs]
        plan.names.items(source for source, _ in pairs)
        sources = {path: plan.names.item(path) for path, _ in pairs}
        are_lists = isinstance(path1, list) and isinstance(path2, list)  # these are not expanded
        for path in sources if are_lists else [] if recursive else plan.expand_path(path1):
            if plan.isdir(path):
                raise os_error(errno.EISDIR, path)
        targets: dict[str, str] = {}
        for path, target in pairs:
            if targets.setdefault(target, path) != path and not (plan.isdir(path) and plan.isdir(targets[target])):
                raise os_error(errno.EEXIST, target, f"both {targets[target]!r} and {path!r} would be moved there")
        whole = (it for it in sources.values() if it.type != "directory" or maxdepth is None)  # or a part may stay
        names = writes.changeable(self.client, whole)
        moves = {path: target for path, target in pairs if path in names}
        if same := [path for path, target in moves.items() if path == target]:
            raise shutil.SameFileError(f"{same[0]!r} cannot be copied or moved to itself")
        files = {target for path, target in moves.items() if not plan.isdir(path)}
        self._writer(files, False, kwargs).move(moves)

    def rm(self, path: Any, recursive: bool = False, maxdepth: int | None = None) -> None:
        """Remove names with all their versions. `Client.restore` brings them back."""
        plan = Plan(self.client)
        self._remove(plan, plan.expand_path(path), recursive, maxdepth)

    def rm_file(self, path: str) -> None:
        """Remove the name of a file."""
        self._remove(self, [self._strip_protocol(path)], False, None)

    def _remove(self, tree: Tree, paths: list[str], recursive: bool, maxdepth: int | None) -> None:
        doomed: list[Item] = []
        for path, item in tree.names.items(paths).items():
            if item is None:
                raise os_error(errno.ENOENT, path)
            if not path:
                raise os_error(errno.EACCES, path, "the root cannot be removed")
            if item.type == "directory" and not recursive:
                raise os_error(errno.EISDIR, path)
            doomed.append(item)
            if recursive:  # a stored directory goes as a whole, so only names are listed
                doomed += tree.names.below(item, maxdepth, only_names=True)
        if maxdepth is not None and (whole := [it for it in doomed if it.source and it.type == "directory"]):
            raise os_error(errno.EACCES, whole[0].path, "a stored directory is removed as a whole, without maxdepth")
        writes.remove(self.client, writes.changeable(self.client, doomed))


class _DeferredWrite:
    """What `pipe` or `put` leaves to the end of a transaction."""

    def __init__(self, writer: writes.Writer, files: Mapping[str, bytes | str]) -> None:
        self._writer, self._files = writer, files

    def commit(self) -> None:
        list(self._writer.write(self._files))

    def discard(self) -> None:
        pass


def _report_whole(callback: Callback, path: Any) -> None:
    if callback is not DEFAULT_CALLBACK and os.path.isfile(path):
        callback.set_size(size := os.path.getsize(path))
        callback.absolute_update(size)
