"""Finds the directory that a REF names, before it is mounted."""

from __future__ import annotations

import contextlib
import os
import time

from p2pfs import errors
from p2pfs.client.encrypted_links import EncryptedRef
from p2pfs.client.mount import names
from p2pfs.client.mount.blocks import Blocks
from p2pfs.client.mount.encrypted import EncryptedFile, encrypted_directory
from p2pfs.client.mount.folders import Folder
from p2pfs.client.mount.nodes import Attributes, Directory, FixedDirectory
from p2pfs.client.mount.stored_directories import StoredDirectory, stored_node
from p2pfs.client.mount.stored_files import StoredFile
from p2pfs.client.mount.views import Buckets, Refreshed, cluster_root
from p2pfs.core.buckets.names import SCHEME, check_text, is_bucket_name, split_name
from p2pfs.core.ipld.cid import CID, begins_with_cid
from p2pfs.core.protocol import wire


def find_root(blocks: Blocks, ref: str | EncryptedRef | None) -> Directory:
    """Return the root of a mount. Raises NotFound, UsageError for a file, and the node's errors."""
    now_ns = time.time_ns()
    if isinstance(ref, EncryptedRef):
        return _decrypted(blocks, ref, now_ns)
    if ref is None or ref == SCHEME:
        with contextlib.suppress(errors.Unavailable):  # other names may be within reach
            Folder(blocks, now_ns).lookup(b"-")  # fails now if the node is away
        return Buckets(blocks, now_ns) if ref else cluster_root(blocks, now_ns)
    if ref.startswith(SCHEME):
        return _bucket_folder(blocks, ref, now_ns)
    try:
        directory = _directory(blocks, _resolve(blocks, ref), ref)
    except (errors.NotFound, errors.Unavailable) as error:
        if any((folder := Folder(blocks, now_ns, "", f"{ref.removesuffix('/')}/")).entries()):
            return folder
        also_down = [errors.Unready] if isinstance(error, errors.Unavailable) else []  # the first error says more
        with contextlib.suppress(errors.NotFound, *also_down):
            objects = _bucket_folder(blocks, ref, now_ns)
            if not split_name(ref)[1] or any(objects.entries()):  # otherwise it may be a mistyped path in a pin
                return objects
        raise
    return directory if begins_with_cid(ref) else _Newest(blocks, ref, directory)


class _Newest(Refreshed):
    """The newest version of a pinned directory."""

    def __init__(self, blocks: Blocks, ref: str, directory: StoredDirectory) -> None:
        super().__init__(blocks, directory.mtime_ns)
        self.mode, self._ref, self._directory = directory.mode, ref, directory

    def _fetch(self) -> Directory:
        if (cid := _resolve(self._blocks, self._ref)) != self._directory.cid:
            self._directory = _directory(self._blocks, cid, self._ref)
        return self._directory


def _decrypted(blocks: Blocks, ref: EncryptedRef, now_ns: int) -> Directory:
    target = ref.resolve()
    attributes = Attributes.stored(*target.attrs, now_ns)
    if target.type == "directory":
        root = _directory(blocks, ref.link.cid, ref.link.public)
        return encrypted_directory(blocks, root, attributes, (row for _, row in ref.rows_inside()))
    # No directory shows the plaintext of a single encrypted file, so it gets its own.
    content = ref.open_file()
    file = EncryptedFile(blocks, attributes, content, StoredFile(blocks, attributes, content.cid, content.stored_size))
    name = os.fsencode(ref.link.path[-1]) if ref.link.path else b"file"
    return FixedDirectory(Attributes(now_ns), {names.shown(name): file})


def _resolve(blocks: Blocks, ref: str) -> CID:
    end = blocks.remote.ask(lambda calls, deadline: calls.stream(deadline, "RESOLVE", ref).end)
    return CID.parse(str(wire.parse_json(end, dict).get("cid")))


def _directory(blocks: Blocks, cid: CID, ref: str) -> StoredDirectory:
    # Entries without a time get the present, not 1970: rsync skips a file whose size and time are as before.
    node = stored_node(blocks, cid, time.time_ns())
    if not isinstance(node, StoredDirectory):
        raise _not_a_directory(ref)
    return node


def _bucket_folder(blocks: Blocks, ref: str, now_ns: int) -> Directory:
    bucket, key = split_name(check_text(ref))
    if not is_bucket_name(bucket):
        raise errors.NotFound(f"there is no bucket {bucket[:63]!r}")
    parent, slash, name = key.rpartition("/")
    node = Folder(blocks, now_ns, bucket, parent + slash).lookup(name.encode())
    if node is not None and not isinstance(node, Directory):
        raise _not_a_directory(ref)
    return Folder(blocks, now_ns, bucket, f"{key}/" if name else key)


def _not_a_directory(ref: str) -> errors.UsageError:
    return errors.UsageError(f"{ref} is not a directory; mount the one that holds it, or everything without a REF")
