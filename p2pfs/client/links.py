"""Resolves links to encrypted content: derives the root key and maps the link's path to what the nodes store."""

from __future__ import annotations

import hashlib
import os
from collections.abc import Generator, Iterator
from typing import TYPE_CHECKING, Any, NamedTuple

from p2pfs import errors
from p2pfs.client import local_files
from p2pfs.client.answers import Entry, OnProgress, Stat
from p2pfs.client.download import decrypt, encrypted_lines
from p2pfs.client.download import get as download_get
from p2pfs.client.download.attributes import NOTHING, Preserved, preserved
from p2pfs.client.download.decrypt import SealedFile
from p2pfs.client.parsing import parse
from p2pfs.client.rpc.calls import Calls
from p2pfs.client.rpc.deadline import Deadline
from p2pfs.client.secrets import Secrets
from p2pfs.crypt import index
from p2pfs.crypt.index import Row
from p2pfs.crypt.links import Link

if TYPE_CHECKING:
    from p2pfs.client.download.update import Updated


class Target(NamedTuple):
    """The file, directory or symbolic link that a link resolves to."""

    link: Link
    type: str
    held: str
    """The REF that nodes know: a file's own ciphertext, otherwise the root."""
    key: bytes
    """A file's own key, otherwise the root key."""
    size: int | None = None
    """A file's plaintext size, if the directory index gives it."""
    symlink: str | None = None
    """Target of a symbolic link."""
    kept: Preserved = NOTHING


class Sealed:
    """Implements the `Client` operations for a link to encrypted content."""

    def __init__(self, calls: Calls, secrets: Secrets, ref: str, deadline: Deadline) -> None:
        """Raises UsageError if the REF is not a link."""
        self.link = Link.parse(ref)
        self._calls = calls
        self._secrets = secrets
        self._deadline = deadline

    def held(self) -> str:
        """Return the REF of the ciphertext. Raises UsageError for a nested directory or symlink, which has none."""
        if not self.link.path:
            return str(self.link.cid)
        target = self._target()
        if target.type != "file":
            raise errors.UsageError(
                f"{self.link.public} is a {target.type}: nodes only know the whole directory, and its files"
            )
        return target.held

    def file(self) -> SealedFile:
        """Return the encrypted file. Raises UsageError if the link does not refer to a file."""
        target = self._target()
        if target.type != "file":
            raise errors.UsageError(f"{self.link.public} is a {target.type}, not a file")
        return self._file(target)

    def open_file(self) -> SealedFile:
        """Like `file`, but also authenticate the file's size."""
        file = self.file()
        for _ in decrypt.read(self._calls, file, file.size, 0, self._deadline):
            pass
        return file

    def _file(self, target: Target) -> SealedFile:
        return decrypt.find_file(self._calls, target.held, target.key, self._deadline, target.size)

    def stat(self) -> Stat:
        """Return the Stat. `blocks` and `bytes` count ciphertext: the entry's own if it has any, else the root's."""
        target = self._target()
        found = self._stat(target.held)._replace(
            type=target.type, size=None, entries=None, target=target.symlink, sha256=None, **_told(target.kept)
        )
        if target.type == "file":
            return found._replace(size=self.open_file().size)
        if target.type == "directory":
            return found._replace(entries=sum(depth == 0 and row.kind != "leave" for depth, row in self._inside()))
        return found

    def ls(self) -> Generator[Entry, None, bytes]:
        """Yield the entries of a directory. Raises UsageError if the link does not refer to a directory."""
        target = self._target()
        if target.type != "directory":
            raise errors.UsageError(f"{self.link.public} is a {target.type}, not a directory")
        for depth, row in self._inside():
            if depth == 0 and row.kind != "leave":
                link = self.link._replace(path=(*self.link.path, row.name))
                size = row.size if row.kind == "file" else None
                yield Entry(row.name, self.link.cid, row.type, size, str(link), **_told(preserved(row)))
        return b""

    def get(self, path: str | None, force: bool, progress: OnProgress | None) -> str:
        """Download and decrypt the content, publish it atomically, and return its local path."""
        target = self._target()
        found = self._stat(str(self.link.cid))
        named = "/".join((str(self.link.cid), *self.link.path))
        where = download_get.choose_target(named, found, path)
        with local_files.local_errors(target=where):
            local_files.check_target(where, target.type, force)
            # Entries inside a root have no CID of their own, so the path distinguishes their partial downloads.
            part_key = hashlib.sha256(os.fsencode(named)).hexdigest()
            if target.type == "directory":
                from p2pfs.client.download.encrypted_dir import SealedFolderGet

                getter = SealedFolderGet(self._calls, self._deadline, progress, found.bytes, target.key, self.link.path)
                getter.put(self.link.cid, where, part_key, target.kept)
            elif target.type == "symlink":
                download_get.get_symlink(found._replace(target=target.symlink), where, force, target.kept)
            else:
                self._get_file(target, local_files.part_path(where, part_key), where, force, progress)
        return where

    def update(self, path: str | None, delete: bool, dry_run: bool, progress: OnProgress | None) -> Updated:
        """Synchronize a local directory with the encrypted one."""
        from p2pfs.client.download.encrypted_dir import SealedFolderGet
        from p2pfs.client.download.update import SealedFolderUpdate, Updated, is_there

        target = self._target()
        if target.type != "directory":
            raise errors.UsageError(f"{self.link.public} is a {target.type}; only directories are updated")
        found = self._stat(str(self.link.cid))
        named = "/".join((str(self.link.cid), *self.link.path))
        where = path or local_files.name_for(named, found.cid, found.pins)
        way = target.key, self.link.path
        if is_there(where, delete, dry_run):
            update = SealedFolderUpdate(self._calls, self._deadline, progress, None, *way)
            return update.update(self.link.cid, where, delete, dry_run, target.kept)
        where = where.rstrip("/")
        local_files.check_target(where, "directory", force=False)
        getter = SealedFolderGet(self._calls, self._deadline, progress, found.bytes, *way)
        part_key = hashlib.sha256(os.fsencode(named)).hexdigest()
        return Updated(where, getter.put(self.link.cid, where, part_key, target.kept), 0, 0, 0, 0)

    def _get_file(self, target: Target, part: str, where: str, force: bool, progress: OnProgress | None) -> None:
        file = self._file(target)
        with local_files.part_file(part, target.kept.mode is not None) as fd:
            local_files.check_space(part, where, file.size)
            decrypt.read_into(self._calls, file, fd, self._deadline, progress)
            target.kept.set_on(fd)
            os.fsync(fd)
            local_files.publish(part, where, force)

    # --- link resolution -----------------------------------------------------------------------------

    def _stat(self, held: str) -> Stat:
        return parse(Stat, self._calls.object(self._deadline, "STAT", held))

    def _target(self) -> Target:
        link, root = self.link, str(self.link.cid)
        key = self._secrets.root_key(link)
        if self._stat(root).type == "file":
            if link.path:
                raise errors.NotFound(f"{link.public}: the root is a file; there is nothing in it")
            return Target(link, "file", root, key)
        if not link.path:
            kept = encrypted_lines.read_own(self._calls, link.cid, key, self._deadline)
            return Target(link, "directory", root, key, kept=kept)
        row = index.find(self._rows(), link.path)
        if row is None:
            raise errors.NotFound(f"{link.public}: there is nothing of this name in the directory")
        if row.kind == "file":
            return Target(link, "file", f"{root}/{index.place(row.number)}", row.key, row.size, kept=preserved(row))
        return Target(link, row.type, root, key, symlink=row.target or None, kept=preserved(row))

    def _rows(self) -> Iterator[Row]:
        key = self._secrets.root_key(self.link)
        return encrypted_lines.read_rows(self._calls, self.link.cid, key, self._deadline)

    def _inside(self) -> Iterator[tuple[int, Row]]:
        """Return the index rows inside the directory that the link refers to."""
        rows = self._rows()
        if self.link.path:
            index.find(rows, self.link.path)
        return index.inside(rows)


def _told(kept: Preserved) -> dict[str, Any]:
    """Convert attributes to the `mode` and `mtime` fields of a response."""
    return {"mode": kept.mode, "mtime": None if kept.mtime is None else list(kept.mtime)}
