"""The directories of a whole cluster: `pins/`, `buckets/`, `versions/` and `cid/`."""

from __future__ import annotations

import abc
import contextlib
import itertools
import os
import time
from collections.abc import Iterator
from typing import Any

from p2pfs import errors
from p2pfs.client.answers import Bucket
from p2pfs.client.mount import names
from p2pfs.client.mount.blocks import Blocks
from p2pfs.client.mount.folders import Folder, content_nodes
from p2pfs.client.mount.nodes import FRESH_S, Attributes, Directory, FixedDirectory, Node
from p2pfs.client.mount.stored_directories import stored_node, stored_nodes
from p2pfs.client.rpc.calls import Calls
from p2pfs.client.rpc.deadline import Deadline
from p2pfs.core.buckets.names import SCHEME
from p2pfs.core.ipld.cid import CID
from p2pfs.core.json_records import decode
from p2pfs.core.protocol import wire
from p2pfs.core.protocol.folder_pages import MAX_ENTRIES, FolderEntry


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
        buckets = self._blocks.remote.ask(lambda calls, deadline: list(calls.rows(deadline, Bucket, "LIST", SCHEME)))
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
        for version, node in zip(versions, content_nodes(self._blocks, versions, bool(self._bucket)), strict=True):
            seconds, milliseconds = divmod(round(version.created * 1000), 1000)
            date = time.strftime(f"%Y-%m-%dT%H%M%S.{milliseconds:03}Z", time.gmtime(seconds)).encode()
            children[names.shown(date, str(version.cid).encode() if date in children else b"")] = node
        return FixedDirectory(Attributes(0), children)

    def _of_object(self, calls: Calls, deadline: Deadline) -> list[FolderEntry]:
        body = wire.dump_json({"prefix": f"{SCHEME}{self._bucket}/{self._name}", "versions": True, "keys": True})
        with contextlib.closing(calls.rows(deadline, FolderEntry, "LISTOBJECTS", body=body)) as rows:
            return [it for it in itertools.takewhile(lambda it: it.name == self._name, rows) if it.cid]


class _Cids(Directory):
    """Opens any CID, and lists the pins that have no name."""

    valid_s = FRESH_S

    def __init__(self, blocks: Blocks, mtime_ns: int) -> None:
        super().__init__(Attributes(mtime_ns))
        self._blocks = blocks

    def entries(self) -> Iterator[tuple[bytes, Node]]:
        pins = _pins(self._blocks, "")
        while roots := [(it.cid, self.mtime_ns, it.size) for it in itertools.islice(pins, MAX_ENTRIES) if it.cid]:
            yield from zip((str(it[0]).encode() for it in roots), stored_nodes(self._blocks, roots), strict=True)

    def lookup(self, name: bytes) -> Node | None:
        with contextlib.suppress(errors.BadCid, errors.NotFound):
            return stored_node(self._blocks, CID.parse(os.fsdecode(name)), self.mtime_ns)
        return None


def _pins(blocks: Blocks, name: str) -> Iterator[FolderEntry]:
    """Yield the versions of a name, newest first."""
    request: dict[str, Any] = {"name": name, "limit": MAX_ENTRIES, "after": None}
    while True:
        page = blocks.remote.ask(lambda calls, deadline: calls.query(deadline, "PAGE", request))
        yield from decode(list[FolderEntry], page.get("pins"))
        request["after"] = page.get("next")
        if request["after"] is None:
            return
