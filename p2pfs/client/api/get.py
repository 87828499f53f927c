"""Client methods that download content."""

import contextlib
import io
import os
from collections.abc import Callable, Iterator
from functools import partial
from typing import IO, Literal, overload
lazy from pathlib import Path

from p2pfs import errors
from p2pfs.client.answers import Updated
from p2pfs.client.api.client_base import ClientBase
from p2pfs.client.argument_checks import Ref, checks_arguments, ref_text
from p2pfs.client.download import special_files
from p2pfs.client.part_files import Sha256, local_errors, local_path
from p2pfs.client.rpc.calls import OnProgress
from p2pfs.client.share import is_share_link
from p2pfs.client.tally import Tally, Transferred
from p2pfs.formats.crypt import is_link
from p2pfs.local.file_selection import SkippedEntry
from p2pfs.pins.verbs import READ, ReadRange
lazy from p2pfs.client import encrypted_names
lazy from p2pfs.client.download import decrypt
lazy from p2pfs.client.download import export_car as download_export_car
lazy from p2pfs.client.download import get as download_get
lazy from p2pfs.client.download.get_options import GetOptions
lazy from p2pfs.client.download.remote_file import RemoteFile
lazy from p2pfs.client.encrypted_links import EncryptedRef
lazy from p2pfs.client.mount import block_cache, roots, server
lazy from p2pfs.client.rpc.deadline import Deadline
lazy from p2pfs.client.share import get as share_get
lazy from p2pfs.client.share import http_reader
lazy from p2pfs.client.share import update as share_update
lazy from p2pfs.formats.crypt.encrypted_content import EncryptedContent
lazy from p2pfs.formats.ipld.cid import CID

BUFFER_BYTES = 128 * 1024
MOUNT_CACHE_BYTES, MIN_MOUNT_CACHE_BYTES = 32 * 1024 * 1024, 16 * 1024 * 1024
MOUNT_TIMEOUT_S = 30.0
MOUNT_CONNECTIONS = 16
_NO_LIKE = "--like works neither with encrypted content nor with a share link"


@checks_arguments
class GetApi(ClientBase):
    """Downloads and verifies files and directories."""

    @overload
    def get(
        self, ref: Ref, path: str | os.PathLike[str] | None = None, *, force: bool = False,
        progress: OnProgress | None = None, update: Literal[False] = False,
        on_left_out: Callable[[SkippedEntry], object] | None = None, use_umask: bool = False,
        on_assumed_private: Callable[[], object] | None = None, like: str | os.PathLike[str] | None = None,
        on_summary: Callable[[Transferred], object] | None = None,
    ) -> Path: ...

    @overload
    def get(
        self, ref: Ref, path: str | os.PathLike[str] | None = None, *, progress: OnProgress | None = None,
        update: Literal[True], delete: bool = False, dry_run: bool = False, force: bool = False,
        use_umask: bool = False, on_assumed_private: Callable[[], object] | None = None,
        like: str | os.PathLike[str] | None = None,
    ) -> Updated: ...

    def get(
        self, ref: Ref, path: str | os.PathLike[str] | None = None, *, force: bool = False,
        progress: OnProgress | None = None, update: bool = False, delete: bool = False, dry_run: bool = False,
        on_left_out: Callable[[SkippedEntry], object] | None = None, use_umask: bool = False,
        on_assumed_private: Callable[[], object] | None = None, like: str | os.PathLike[str] | None = None,
        on_summary: Callable[[Transferred], object] | None = None,
    ) -> Path | Updated:
        """Download and verify a file or directory, and return its local path.

        The target appears atomically. An interrupted get leaves a hidden partial download next to it, which the next
        get resumes. `path` is the new name, or an existing directory to download into (by default the current one). If
        the target exists, Refused is raised before any transfer; `force` overwrites a file. A pipe or device is written
        to in place, with the bytes from `read`.

        `update` synchronizes the directory or file `path`, which may exist. Only differences are fetched, and each file
        is replaced atomically. Extra local files are kept unless `delete` is set. `dry_run` only reports the changes,
        and lists them in `changes`. `delete` keeps what the store left out. Where the version does not say what that
        was, it keeps everything unless `force` is set. `left_out` lists these entries.

        `like` names a local file to take as the old version of a single file. `on_summary` gets `fetched_bytes` and
        `reused_bytes` at the end; an update returns them.

        What other users could not read at the source is created for its owner alone. So is each entry of a version
        that does not say, for which `on_assumed_private` is called. `use_umask` leaves all that to the umask. A
        replaced file keeps its owner and rights.

        If some files of a directory are out of reach, Unavailable or NotFound is raised once the others are in place.
        The same call then fetches the rest.

        A share link needs no node. What its folder has besides files with valid paths is passed to `on_left_out`.
        Without that function, Refused is raised once the rest is in place. An update lists it in `left_out`, and needs
        a `path` for a folder.
        """
        ref, options = ref_text(ref), GetOptions(force, delete, dry_run, use_umask, on_assumed_private)
        if like is not None:
            if is_link(ref) or is_share_link(ref):
                raise errors.UsageError(_NO_LIKE)
            options = options._replace(like=local_path(like))
        if update:
            return self._update(ref, None if path is None else local_path(path), options, progress)
        if delete or dry_run:
            raise errors.UsageError("delete and dry_run require update=True")
        if path is not None and special_files.is_special(local_path(path)):
            special_files.write(local_path(path), self.read(ref), force, self._deadline(), progress)
            return Path(path)
        target = None if path is None else local_path(path)
        tally = Tally(deadline := self._deadline(), progress)
        if is_share_link(ref):
            target = self._get_shared(ref, target, options, deadline, tally, on_left_out)
        else:
            encrypted, options = self._examine(ref, options)
            if encrypted is None:
                target = download_get.get(self._calls, ref, target, options, deadline, tally)
            else:
                target = encrypted.get(target, options, tally)
        summary = tally.finish()
        if on_summary is not None:
            on_summary(summary)
        return Path(target)

    def _examine(self, ref: str, options: GetOptions) -> tuple[EncryptedRef | None, GetOptions]:
        """Like `_find_encrypted`. For plain content the options get its notes, which saves a round trip."""
        if is_link(ref):
            return self._encrypted(ref), options
        found = encrypted_names.examine(self._calls, ref, self._deadline())
        if not isinstance(found, encrypted_names.EncryptedPin):
            return None, options._replace(notes=found)
        if options.like is not None:
            raise errors.UsageError(_NO_LIKE)
        return self._unlock(found), options

    def _get_shared(
        self, link: str, path: str | None, options: GetOptions, deadline: Deadline, tally: Tally,
        on_left_out: Callable[[SkippedEntry], object] | None,
    ) -> str:
        target, left_out = share_get.get(link, path, options, deadline, tally)
        for entry in left_out:
            if on_left_out is None:
                raise errors.Refused(f"{target} was downloaded without {len(left_out)} of its entries: {entry.reason}")
            on_left_out(entry)
        return target

    def _update(self, ref: str, path: str | None, options: GetOptions, progress: OnProgress | None) -> Updated:
        tally = Tally(deadline := self._deadline(), progress)
        with local_errors(target=path):
            if is_share_link(ref):
                result = share_update.update(ref, path, options, deadline, tally)
            else:
                encrypted, options = self._examine(ref, options)
                if encrypted is None:
                    result = download_get.update(self._calls, ref, path, options, deadline, tally)
                else:
                    result = encrypted.update(path, options, tally)
        return result._replace(**tally.finish()._asdict())

    def open(self, ref: Ref) -> io.BufferedReader:
        """Open a stored file as a seekable binary file object that fetches only the ranges that are read.

        A name is resolved once, so later changes do not affect the open file. For `sha256:HEX` the catalog is trusted,
        whereas `get` and `read` verify the hash.
        """
        ref = ref_text(ref)
        if is_share_link(ref):
            raise errors.Unsupported("a share link cannot be opened as a file object; use get or read")
        if is_link(ref):
            file = self._encrypted(ref).open_file()
        else:
            try:
                info = self._call(READ, ReadRange(self._guarded(ref), 0, 0))
            except (errors.Encrypted, errors.NotFound) as error:
                pin = self._pin_behind(ref, error)
                file = self._unlock(pin).open_file() if pin else self._encrypted_object(ref)
            else:
                read = partial(self._read_opened, ref, info.cid)
                return io.BufferedReader(RemoteFile(info.cid, info.size, read), BUFFER_BYTES)
        return io.BufferedReader(RemoteFile(file.cid, file.size, partial(self._decrypt, file)), BUFFER_BYTES)

    def _read_opened(self, ref: str, cid: CID, offset: int, length: int) -> Iterator[bytes]:
        try:
            yield from self._read_plain(str(cid), offset, length)
        except errors.Unavailable as error:
            raise error.about(ref) from None

    def mount(
        self, path: str | os.PathLike[str], ref: Ref | None = None, *, allow_other: bool = False,
        cache_bytes: int | None = None, on_ready: Callable[[], object] | None = None,
        on_error: Callable[[str], object] | None = None,
    ) -> None:
        """Show a directory, a bucket's prefix or by default everything at the empty directory `path`, read only.

        It returns after `umount`, and unmounts on KeyboardInterrupt. A request that fails for the client's `timeout_s`,
        by default 30 s, gives the program EIO and `on_error` the cause. Only other processes may use the mount: a page
        fault in this one would wait for itself.
        """
        if cache_bytes is not None and cache_bytes < MIN_MOUNT_CACHE_BYTES:
            raise errors.UsageError(f"the cache of a mount must have at least {MIN_MOUNT_CACHE_BYTES >> 20} MiB")
        self._calls.pool.max_idle = MOUNT_CONNECTIONS
        node = block_cache.Remote(self._calls, self.timeout_s or MOUNT_TIMEOUT_S)
        text = None if ref is None else ref_text(ref)
        source: str | EncryptedRef | None = text
        if text and is_link(text):
            source = self._encrypted(text)
        elif text:
            with contextlib.suppress(errors.NotFound, errors.Unavailable, errors.Unready):  # it may be a folder
                source = self._find_encrypted(text) or text
        root = roots.find_root(block_cache.Blocks(node, cache_bytes or MOUNT_CACHE_BYTES), source)
        node.is_patient = True
        with server.mounted(local_path(path), allow_other) as fd:
            server.Server(fd, root, on_error or (lambda text: None)).run(on_ready or (lambda: None))

    def _decrypt(self, file: EncryptedContent, offset: int, length: int | None) -> Iterator[memoryview]:
        return decrypt.read(self._calls, file, offset, length, self._deadline())

    def read(self, ref: Ref, offset: int = 0, length: int | None = None) -> Iterator[bytes]:
        """Yield `length` verified bytes of a file from `offset` (by default all the rest), in chunks of at most 1 MiB.

        A full read of `sha256:HEX` raises Corrupt at the end if the hash differs; a partial read cannot check it. The
        request is sent on the first iteration. Stopping early only closes one connection. Raises UsageError for a
        negative offset or length.
        """
        if offset < 0 or (length is not None and length < 0):
            raise errors.UsageError(f"offset {offset}, length {length}: both must be 0 or more; omit length for all")
        ref = ref_text(ref)
        if is_share_link(ref):
            yield from http_reader.read(ref, offset, length, self._deadline())
            return
        if is_link(ref):
            yield from map(bytes, self._decrypt(self._encrypted(ref).file(), offset, length))
            return
        try:
            yield from self._read_plain(self._guarded(ref), offset, length)
        except (errors.Encrypted, errors.NotFound) as error:  # for ciphertext, it comes before any part
            pin = self._pin_behind(ref, error)
            file = self._unlock(pin).file() if pin else self._encrypted_object(ref)
            yield from map(bytes, self._decrypt(file, offset, length))

    def _read_plain(self, ref: str, offset: int, length: int | None) -> Iterator[bytes]:
        parts = self._calls.stream(self._deadline(), READ, ReadRange(ref, offset, length))
        sha256 = Sha256.from_ref(ref) if not offset and length is None else None
        sent = 0
        for part in parts:
            sent += len(part)
            if sha256 is not None:
                sha256.update(part)
            yield part
        if sent != parts.end.sent:
            raise errors.ProtocolError(f"{ref}: the node reported {parts.end.sent} bytes, but {sent} arrived")
        if sha256 is not None:
            sha256.check()

    def export_car(
        self, ref: Ref, file: str | os.PathLike[str] | IO[bytes], *, force: bool = False,
        progress: OnProgress | None = None, on_ciphertext: Callable[[], object] | None = None, use_umask: bool = False,
        on_assumed_private: Callable[[], object] | None = None,
    ) -> int:
        """Write the DAG of a REF as a CARv1 to a path or binary file object, and return the number of blocks.

        A path appears atomically. If it exists, Refused is raised before any transfer; `force` overwrites a file.
        The CAR of an object with SSE-C holds its ciphertext, and `on_ciphertext` is then called at the end. A new file
        is as private as the target of a `get`, which explains the last two arguments.
        """
        node_ref, options = self._node_ref(ref), GetOptions(force, False, False, use_umask, on_assumed_private)
        end = download_export_car.export_car(self._calls, node_ref, file, options, self._deadline(), progress)
        if end.encrypted and on_ciphertext is not None:
            on_ciphertext()
        return end.blocks
