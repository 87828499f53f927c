"""Resolves links to encrypted content: derives the root key and maps the link's path to what the nodes store."""

import hashlib
import os
from collections.abc import Generator, Iterator
from functools import partial
from typing import NamedTuple

from p2pfs import errors
from p2pfs.client import part_files
from p2pfs.client.answers import Updated
from p2pfs.client.download import decrypt, encrypted_metadata
from p2pfs.client.download import get as download_get
from p2pfs.client.download.file_attributes import NO_ATTRS, FileAttrs, parse_attrs, saving
from p2pfs.client.download.get_options import GetOptions
from p2pfs.client.download.partial_directory import is_unfinished
from p2pfs.client.encryption_secrets import Secrets
from p2pfs.client.rpc.calls import Calls
from p2pfs.client.rpc.deadline import Deadline
from p2pfs.client.tally import Tally
from p2pfs.formats.crypt import directory_index
from p2pfs.formats.crypt.directory_index import IndexRow
from p2pfs.formats.crypt.encrypted_content import EncryptedContent
from p2pfs.formats.crypt.links import EncryptedLink
from p2pfs.formats.crypt.notes import unseal
from p2pfs.local.origin import Origin
from p2pfs.pins.verbs import STAT, ByRef, Entry, Stat
lazy from p2pfs.client.download import compare
lazy from p2pfs.client.download.encrypted_dir import EncryptedDirDownload, EncryptedDirUpdate
lazy from p2pfs.client.download.update_directory import should_update
lazy from p2pfs.formats.ipld.tree_change import Change


class LinkTarget(NamedTuple):
    """The file, directory or symbolic link that a link resolves to."""

    type: str
    node_ref: str
    """The REF that nodes know: a file's own ciphertext, otherwise the root."""
    key: bytes
    """A file's own key, otherwise the root key."""
    size: int | None = None
    """A file's plaintext size, if the directory index gives it."""
    symlink: str | None = None
    """Target of a symbolic link."""
    attrs: FileAttrs = NO_ATTRS


class EncryptedRef:
    """Implements the `Client` operations for a link to encrypted content."""

    def __init__(self, calls: Calls, secrets: Secrets, link: EncryptedLink, deadline: Deadline, name: str = "") -> None:
        """`name` is the REF by which the link was found, after which a download is named."""
        self.link = link
        self._calls = calls
        self._secrets = secrets
        self._deadline = deadline
        self._full_ref = "/".join((str(self.link.cid), *self.link.path))
        self._naming_ref = name or self._full_ref
        self._part_key = hashlib.sha256(os.fsencode(self._full_ref)).hexdigest()
        """Entries inside a root have no CID of their own, so the path distinguishes their partial downloads."""

    def node_ref(self) -> str:
        """Return the REF of the ciphertext. Raises UsageError for a nested directory or symlink, which has none."""
        if not self.link.path:
            return str(self.link.cid)
        return self._resolve_as("file", ": nodes cannot address a subdirectory of an encrypted directory").node_ref

    def file(self) -> EncryptedContent:
        """Return the encrypted file. Raises UsageError if the link does not refer to a file."""
        return self._file(self._resolve_as("file", ", not a file"))

    def open_file(self) -> EncryptedContent:
        """Like `file`, but also authenticate the file's size."""
        file = self.file()
        for _ in decrypt.read(self._calls, file, file.size, 0, self._deadline):
            pass
        return file

    def _file(self, target: LinkTarget) -> EncryptedContent:
        return decrypt.find_file(self._calls, target.node_ref, target.key, self._deadline, target.size)

    def stat(self) -> Stat:
        """Return the Stat. `blocks` and `bytes` count ciphertext: the entry's own if it has any, else the root's."""
        target = self.resolve()
        info = self._stat(target.node_ref)._replace(
            type=target.type, size=None, entries=None, target=target.symlink, sha256=None, mode=target.attrs.mode,
            mtime=_listed_time(target.attrs), encryption=self.link.kind,
        )
        if target.type == "file":
            return info._replace(size=self.open_file().size)
        if target.type == "directory":
            return info._replace(entries=sum(depth == 0 and row.kind != "leave" for depth, row in self.rows_inside()))
        return info

    def ls(self, recursive: bool = False) -> Generator[Entry]:
        """Yield the entries of a directory. Raises UsageError if the link does not refer to a directory."""
        self._resolve_as("directory", ", not a directory")
        path: list[str] = []
        for depth, row in self.rows_inside():
            if (recursive or depth == 0) and row.kind != "leave":
                path[depth:] = [row.name]
                link = self.link._replace(path=(*self.link.path, *path))
                size = row.size if row.kind == "file" else None
                attrs = parse_attrs(row)
                yield Entry(
                    "/".join(path), self.link.cid, row.type, size, str(link), mode=attrs.mode, mtime=_listed_time(attrs)
                )

    def get(self, path: str | None, options: GetOptions, tally: Tally) -> str:
        """Download and decrypt the content, publish it atomically, and return its local path."""
        target = self.resolve()
        info = self._describe_root()
        dest = download_get.choose_target(self._naming_ref, info, path, self._part_key)
        with part_files.local_errors(target=dest):
            if target.type == "directory" and is_unfinished(dest, self._part_key):
                return self.update(dest, options._replace(only_adds=True), tally).path
            part_files.check_target(dest, target.type, options.force)
            if target.type == "directory":
                self._get_directory(target, info, dest, options, tally)
            elif target.type == "symlink":
                download_get.get_symlink(info._replace(target=target.symlink), dest, options.force, target.attrs)
            else:
                self._get_file(target, dest, options, tally)
        return dest

    def update(self, path: str | None, options: GetOptions, tally: Tally) -> Updated:
        """Synchronize a local directory with the encrypted one."""
        target = self._resolve_as("directory", "; only directories are updated")
        info = self._describe_root()
        dest = path or part_files.name_for(self._naming_ref, info.cid, info.pins)
        if should_update(dest, options):
            update = EncryptedDirUpdate(self._calls, self._deadline, tally, None, target.key, self.link.path)
            origin = self._origin(target, options)
            return update.update(self.link.cid, dest, self._part_key, origin, options, target.attrs)
        dest = dest.rstrip("/")
        part_files.check_target(dest, "directory", force=False)
        return Updated(dest, self._get_directory(target, info, dest, options, tally), 0, 0, 0, 0)

    def compare(self, path: str) -> list[Change]:
        """Return the changes that would make a local directory or file equal to the encrypted one."""
        target = self.resolve()
        compare.check_same_type(target.type, path)
        if target.type == "directory":
            tally = Tally(self._deadline)
            update = EncryptedDirUpdate(self._calls, self._deadline, tally, None, target.key, self.link.path)
            return update.compare(self.link.cid, path)
        return compare.compare_encrypted(self._calls, self.open_file(), path, self._deadline)

    def _get_directory(self, target: LinkTarget, info: Stat, dest: str, options: GetOptions, tally: Tally) -> int:
        download = EncryptedDirDownload(self._calls, self._deadline, tally, info.bytes, target.key, self.link.path)
        origin = self._origin(target, options)
        return download.download(self.link.cid, dest, self._part_key, origin, target.attrs, self._total_size())

    def _get_file(self, target: LinkTarget, dest: str, options: GetOptions, tally: Tally) -> None:
        file = self._file(target)
        with saving(dest, self._part_key, self._origin(target, options), target.attrs, options.force) as fd:
            part_files.check_space(part_files.part_path(dest, self._part_key), dest, file.size)
            tally.size = file.size
            decrypt.read_into(self._calls, file, fd, self._deadline, tally.add)

    def _origin(self, target: LinkTarget, options: GetOptions) -> Origin:
        root, path = self.link.cid, [os.fsencode(it) for it in self.link.path]
        key = self._secrets.root_key(self.link) if path and target.type == "file" else target.key
        return options.find_origin(self._calls, str(root), root, self._deadline, partial(unseal, key), path)

    # --- link resolution -----------------------------------------------------------------------------

    def _stat(self, node_ref: str) -> Stat:
        return self._calls.call(self._deadline, STAT, ByRef(node_ref))

    def _describe_root(self) -> Stat:
        return download_get.describe(self._calls, str(self.link.cid), self._deadline)[0]

    def _resolve_as(self, type: str, complaint: str) -> LinkTarget:
        """Resolve the link. If it has another type, raise a UsageError that ends with `complaint`."""
        if (target := self.resolve()).type != type:
            raise errors.UsageError(f"{self.link.public} is a {target.type}{complaint}")
        return target

    def resolve(self) -> LinkTarget:
        """Return what the link refers to. Raises NotFound."""
        link, root = self.link, str(self.link.cid)
        key = self._secrets.root_key(link)
        if self._describe_root().type == "file":
            if link.path:
                raise errors.NotFound(f"{link.public}: the root is a file; there is nothing in it")
            return LinkTarget("file", root, key)
        if not link.path:
            attrs = encrypted_metadata.read_root_attrs(self._calls, link.cid, key, self._deadline)
            return LinkTarget("directory", root, key, attrs=attrs)
        row = directory_index.find(self._rows(), link.path)
        if row is None:
            raise errors.NotFound(f"{link.public}: there is nothing of this name in the directory")
        if row.kind == "file":
            stream = f"{root}/{directory_index.stream_path(row.number)}"
            return LinkTarget("file", stream, row.key, row.size, attrs=parse_attrs(row))
        return LinkTarget(row.type, root, key, symlink=row.target or None, attrs=parse_attrs(row))

    def _rows(self) -> Iterator[IndexRow]:
        key = self._secrets.root_key(self.link)
        return encrypted_metadata.read_rows(self._calls, self.link.cid, key, self._deadline)

    def _total_size(self) -> int:
        """Return the size of all files below the directory that the link refers to."""
        return sum(row.size for _, row in self.rows_inside() if row.kind == "file")

    def rows_inside(self) -> Iterator[tuple[int, IndexRow]]:
        """Return the index rows inside the directory that the link refers to."""
        rows = self._rows()
        if self.link.path:
            directory_index.find(rows, self.link.path)
        return directory_index.descendants(rows)


def _listed_time(attrs: FileAttrs) -> list[int] | None:
    return None if attrs.mtime is None else list(attrs.mtime)
