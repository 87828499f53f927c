"""Finds the directory to mount: what a REF names, or a whole cluster as `pins/`, `buckets/`, `versions/` and `cid/`."""

import abc
import contextlib
import itertools
import os
import time
from collections.abc import Iterator
from functools import partial

from p2pfs import errors
from p2pfs.buckets.names import SCHEME, check_text, is_bucket_name, split_name
from p2pfs.buckets.verbs import LISTOBJECTS, ObjectsRequest
from p2pfs.client import encrypted_names
from p2pfs.client.encrypted_links import EncryptedRef
from p2pfs.client.mount.block_cache import Blocks
from p2pfs.client.mount.encrypted import EncryptedFile, encrypted_directory
from p2pfs.client.mount.folders import ENCRYPTED_PIN, Folder, content_nodes, pin_nodes
from p2pfs.client.mount.stored_content import StoredDirectory, StoredFile, stored_node
from p2pfs.client.mount.tree_nodes import (
    FRESH_S,
    Attributes,
    Directory,
    FixedDirectory,
    Node,
    Unreadable,
    mounted_name,
)
from p2pfs.client.rpc.calls import Calls
from p2pfs.client.rpc.deadline import Deadline
from p2pfs.formats.ipld.cid import CID, begins_with_cid
from p2pfs.formats.version_refs import PIN_SCHEME
from p2pfs.pins.verbs import LIST_BUCKETS, MAX_PAGE, PAGE, RESOLVE, ByRef, FolderEntry, PageRequest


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
        prefix = ref.removeprefix(PIN_SCHEME).removesuffix("/") + "/"
        if any((folder := Folder(blocks, now_ns, "", prefix)).entries()):
            return folder
        also_down = [errors.Unready] if isinstance(error, errors.Unavailable) else []  # the first error says more
        with contextlib.suppress(errors.NotFound, *also_down):
            objects = _bucket_folder(blocks, ref, now_ns)
            if not split_name(ref)[1] or any(objects.entries()):  # otherwise it may be a mistyped path in a pin
                return objects
        raise
    return directory if begins_with_cid(ref) else _Newest(blocks, ref, directory)


def cluster_root(blocks: Blocks, now_ns: int) -> Directory:
    """Return the root of a mount without a REF."""
    versions = {b"buckets": Buckets(blocks, now_ns, _VersionedFolder), b"pins": _VersionedFolder(blocks, now_ns)}
    return FixedDirectory(Attributes(now_ns), {
        b"buckets": Buckets(blocks, now_ns), b"cid": _Cids(blocks, now_ns), b"pins": Folder(blocks, now_ns),
        b"versions": FixedDirectory(Attributes(now_ns), versions),
    })


class Refreshed(Directory):
    """A directory that is fetched as a whole, and again after FRESH_S."""

    valid_s = FRESH_S

    def __init__(self, blocks: Blocks, mtime_ns: int) -> None:
        super().__init__(Attributes(mtime_ns), type(self).__name__.encode())
        self._blocks = blocks

    def entries(self) -> Iterator[tuple[bytes, Node]]:
        """Yield the entries."""
        return self._current().entries()

    def lookup(self, name: bytes) -> Node | None:
        """Return an entry, or None."""
        return self._current().lookup(name)

    def _current(self) -> Directory:
        return self._blocks.refreshed.get_or_fetch(self, self._fetch)

    @abc.abstractmethod
    def _fetch(self) -> Directory: ...


class Buckets(Refreshed):
    """A folder for each bucket."""

    def __init__(self, blocks: Blocks, mtime_ns: int, folder: type[Folder] = Folder) -> None:
        super().__init__(blocks, mtime_ns)
        self._folder = folder

    def _fetch(self) -> Directory:
        buckets = self._blocks.remote.ask(
            lambda calls, deadline: list(calls.rows(deadline, LIST_BUCKETS, ByRef(SCHEME)))
        )
        return FixedDirectory(Attributes(0), {
            it.name.encode(): self._folder(self._blocks, round(it.created * 10**9), it.name) for it in buckets
        })


class _VersionedFolder(Folder):
    """Like a folder, with a directory of versions in place of each pin or object."""

    WITH_DELETED = True

    def _items(self, entries: list[FolderEntry]) -> list[Node]:
        return [_Versions(self._blocks, self.mtime_ns, self._bucket, it.name) for it in entries]


class _Versions(Refreshed):
    """The versions of a pin or an object, named by their dates."""

    def __init__(self, blocks: Blocks, mtime_ns: int, bucket: str, name: str) -> None:
        super().__init__(blocks, mtime_ns)
        self._bucket, self._name = bucket, name

    def _fetch(self) -> Directory:
        versions = self._blocks.remote.ask(self._of_object) if self._bucket else list(_pins(self._blocks, self._name))
        versions.reverse()  # a new version must not take an older one's name
        children: dict[bytes, Node] = {}
        shown_ms = 0
        for version, node in zip(versions, content_nodes(self._blocks, versions, bool(self._bucket)), strict=True):
            created_ms = round(version.created * 1000)
            is_same_second = created_ms // 1000 == shown_ms // 1000  # the dates of pins are no finer
            shown_ms = max(created_ms, shown_ms + 1) if is_same_second else created_ms
            seconds, milliseconds = divmod(shown_ms, 1000)
            date = time.strftime(f"%Y-%m-%dT%H%M%S.{milliseconds:03}Z", time.gmtime(seconds)).encode()
            children[mounted_name(date, str(version.cid).encode() if date in children else b"")] = node
        return FixedDirectory(Attributes(0), children)

    def _of_object(self, calls: Calls, deadline: Deadline) -> list[FolderEntry]:
        request = ObjectsRequest(f"{SCHEME}{self._bucket}/{self._name}", versions=True, keys=True)
        with contextlib.closing(calls.rows(deadline, LISTOBJECTS, request)) as rows:
            versions = itertools.takewhile(lambda it: it.name == self._name, map(FolderEntry.of, rows))
            return [it for it in versions if it.cid]


class _Cids(Directory):
    """Opens any CID, and lists the pins that have no name."""

    valid_s = FRESH_S

    def __init__(self, blocks: Blocks, mtime_ns: int) -> None:
        super().__init__(Attributes(mtime_ns))
        self._blocks = blocks

    def entries(self) -> Iterator[tuple[bytes, Node]]:
        pins = _pins(self._blocks, "")
        while page := list(itertools.islice(pins, MAX_PAGE)):
            nodes = pin_nodes(self._blocks, page, self.mtime_ns)
            yield from zip((str(pin.cid).encode() for pin in page), nodes, strict=True)

    def lookup(self, name: bytes) -> Node | None:
        with contextlib.suppress(errors.BadCid, errors.NotFound):
            cid = CID.parse(os.fsdecode(name))
            if self._blocks.remote.ask(lambda calls, deadline: encrypted_names.is_encrypted(calls, cid, deadline)):
                return Unreadable(ENCRYPTED_PIN)
            return stored_node(self._blocks, cid, self.mtime_ns)
        return None


def _pins(blocks: Blocks, name: str) -> Iterator[FolderEntry]:
    """Yield the versions of a name, newest first."""
    request = PageRequest(MAX_PAGE, name=name)
    while True:
        page = blocks.remote.ask(partial(Calls.call, verb=PAGE, request=request))
        for pin in page.pins:
            yield FolderEntry(pin.name, pin.cid, pin.size, pin.created, is_encrypted=pin.encrypted)
        if page.next is None:
            return
        request = request._replace(after=page.next)


class _Newest(Refreshed):
    """The newest version of a pinned directory."""

    def __init__(self, blocks: Blocks, ref: str, directory: StoredDirectory) -> None:
        super().__init__(blocks, directory.mtime_ns)
        self.mode, self._ref, self._directory = directory.mode, ref, directory

    def _fetch(self) -> Directory:
        try:
            cid = _resolve(self._blocks, self._ref)
        except errors.UsageError:  # an object has got this name too
            cid = _resolve(self._blocks, PIN_SCHEME + self._ref.removeprefix(PIN_SCHEME))
        if cid != self._directory.cid:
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
    return FixedDirectory(Attributes(now_ns), {mounted_name(name): file})


def _resolve(blocks: Blocks, ref: str) -> CID:
    return blocks.remote.ask(lambda calls, deadline: calls.call(deadline, RESOLVE, ByRef(ref))).cid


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
