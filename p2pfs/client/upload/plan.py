"""The plan of a store: each entry of the local tree with its link, and how it gets to the node.

A temporary database holds it, so memory grows neither with the tree nor with its directories or files. The entries of a
directory are found by the hashes of their names, since a range of those is what a shard covers.
"""

import contextlib
import enum
import os
from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple

from p2pfs import errors
from p2pfs.client.upload.changing_files import changed_error
from p2pfs.client.upload.known_files import KnownFiles, temporary_database
from p2pfs.formats.ipld.balanced import Block, DagLink
from p2pfs.formats.ipld.cid import CID, RAW
from p2pfs.formats.ipld.directory import DirEntry, build_symlink, quote_name, stream_directory
from p2pfs.formats.ipld.hamt import name_hash
from p2pfs.formats.ipld.multihash import Multihash
from p2pfs.local.compute_cid import FileHasher
from p2pfs.local.file_selection import FileSelection
from p2pfs.local.tree_walk import (
    Event,
    FileAttributes,
    ReadFailed,
    has_unsized_content,
    is_unchanged,
    opened,
    reading,
    stat_attributes,
)

ROOT = 1
_SCHEMA = """
CREATE TABLE entries (
    id INTEGER PRIMARY KEY, parent, kind, name, path, size, mode, seconds, nanoseconds, target, link, tsize,
    way, base, base_tsize DEFAULT 0, hash
);
CREATE INDEX by_hash ON entries (parent, hash);
CREATE INDEX by_way ON entries (way) WHERE way IS NOT NULL;
CREATE INDEX decided ON entries (parent) WHERE way IS NOT NULL;
CREATE TABLE shards (directory, first, last, link, PRIMARY KEY (directory, first, last)) WITHOUT ROWID;
CREATE TABLE kept (directory, first, last, source, PRIMARY KEY (directory, first)) WITHOUT ROWID;
CREATE TABLE omitted (directory, hash, name, PRIMARY KEY (directory, hash, name)) WITHOUT ROWID;
CREATE TABLE leaves (entry, offset, length, multihash, PRIMARY KEY (entry, offset)) WITHOUT ROWID;
CREATE TABLE copies (entry, offset, length, file, source, PRIMARY KEY (entry, offset)) WITHOUT ROWID;
"""
_INSERT = """
INSERT INTO entries (id, parent, kind, name, path, size, mode, seconds, nanoseconds, target, link, tsize, hash)
VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)
"""
_SELECT = "SELECT * FROM entries WHERE "
_OMITTED = "FROM omitted WHERE directory = ? AND hash BETWEEN ? AND ?"


class Way(enum.IntEnum):
    """How an entry gets to the node. Those that a directory takes from its previous version have none."""

    UNDECIDED = 1
    NAMED = 2
    """The cluster has it."""
    SENT = 3
    """Of a directory, only the entries that have a way. Of a file, only what no copy covers."""


class Entry(NamedTuple):
    """A file, directory or symbolic link, as it was when it was scanned."""

    id: int
    parent: int
    kind: str
    """As in `Event`."""
    name: bytes
    path: bytes
    size: int
    mode: int | None
    seconds: int
    nanoseconds: int
    target: bytes
    link: bytes | None
    """Its binary CID, unless that is left to the node, for this entry or one below it."""
    tsize: int
    way: int | None
    base: bytes | None
    """The binary CID of what the previous version has at its path."""
    base_tsize: int
    hash: bytes
    """That of its name."""

    @property
    def attributes(self) -> FileAttributes:
        """Its mode and time."""
        return FileAttributes(self.mode, self.seconds, self.nanoseconds)


class Leaf(NamedTuple):
    """A leaf of a local file."""

    offset: int
    length: int
    multihash: Multihash

    @property
    def cid(self) -> CID:
        """Its CID."""
        return CID(RAW, self.multihash)


class StoredRange(NamedTuple):
    """Bytes of a local file that the stored `file` has at `source`."""

    offset: int
    length: int
    file: CID
    source: int


class _OpenDirectory:
    def __init__(self, id: int, event: Event) -> None:
        self.id, self.event = id, event
        self.is_linked = True
        """Whether all its entries so far have a link."""


class Plan:
    """Its methods raise sqlite3.Error if there is no space for it."""

    def __init__(
        self, hasher: FileHasher, known: KnownFiles, selection: FileSelection, max_hashed_bytes: float
    ) -> None:
        """Files of more than `max_hashed_bytes` have a link only if it is `known`."""
        self.profile = hasher.profile
        self.size = 0
        """The bytes of all files."""
        self.count = 0
        """The number of files and symbolic links."""
        self._hasher = hasher
        self._known = known
        self._keeps_attributes, self._is_strict = selection.keeps_attributes, selection.is_strict
        self._max_hashed_bytes = max_hashed_bytes
        self._db = temporary_database()
        self._db.executescript(_SCHEMA)

    def close(self) -> None:
        """Discard the plan."""
        self._db.close()

    # --- the local tree ------------------------------------------------------------------------------

    def scan(self, events: Iterable[Event], on_read: Callable[[int], None]) -> None:
        """Add the entries. `on_read` gets the length of everything that is hashed or known."""
        folders: list[_OpenDirectory] = []
        last_id = ROOT - 1
        for event in events:
            if event.kind == "leave":
                folder = folders.pop()
                id, event, link = folder.id, folder.event, self._directory_link(folder)
            elif event.kind == "enter":
                folders.append(_OpenDirectory(last_id := last_id + 1, event))
                continue
            else:
                id = last_id = last_id + 1
                if event.kind == "file":
                    event, link = self._file_link(id, event, on_read)
                else:
                    link = self._symlink_link(event)
                self.size += event.size
                self.count += 1
            assert event.info is not None
            self._db.execute(_INSERT, (
                id, folders[-1].id if folders else 0, event.kind, event.name, event.path, event.size,
                *stat_attributes(event.info), event.target, link and link.cid.encode(), link.tsize if link else 0,
                name_hash(event.name),
            ))
            if folders and link is None:
                folders[-1].is_linked = False

    def encoded(self, attributes: FileAttributes) -> bytes:
        """Return what the root of an entry holds of its attributes."""
        return attributes.encode() if self._keeps_attributes else b""

    def _encoded_of(self, info: os.stat_result | None) -> bytes:
        return self.encoded(stat_attributes(info)) if self._keeps_attributes and info else b""

    def _directory_link(self, folder: _OpenDirectory) -> DagLink | None:
        def add_shard(block: Block, hashes: range) -> None:
            self._db.execute("INSERT INTO shards VALUES (?, ?, ?, ?)", (*_key(folder.id, hashes), block.cid.encode()))

        # An entry without a link gets an invalid one, so only the shards above it differ from the stored ones.
        query = "SELECT hash, name, ifnull(link, zeroblob(36)), tsize FROM entries WHERE parent = ? ORDER BY hash"
        entries = self._db.execute(query, (folder.id,))
        link = stream_directory(entries, self.profile, self._encoded_of(folder.event.info), add_shard)
        return link if folder.is_linked else None

    def _symlink_link(self, event: Event) -> DagLink:
        return build_symlink(event.target, self.profile, self._encoded_of(event.info))[0]

    def _file_link(self, id: int, event: Event, on_read: Callable[[int], None]) -> tuple[Event, DagLink | None]:
        """Return a file as it is when its turn comes, which may be long after the walk has seen it, and its link.

        One that cannot be read, or that changes, gets no link. Sending it then finds and reports that.
        """
        assert event.info is not None
        if link := self._known.link(event.path, event.info):
            on_read(link.size)
        elif event.size <= self._max_hashed_bytes:
            with contextlib.suppress(errors.NotFound, ReadFailed), opened(event.path) as fd:
                event = event._replace(info=(info := os.fstat(fd)), size=info.st_size)
                link = self._steady_link(id, fd, event.path, info, on_read)
        return event, link

    def _steady_link(
        self, id: int, fd: int, path: bytes, info: os.stat_result, on_read: Callable[[int], None]
    ) -> DagLink | None:
        size, state = info.st_size, self._known.watch(path, fd, info)
        with reading(path):
            if has_unsized_content(fd, size):
                return None
        link = self._hash(id, fd, path, size, attributes := self._encoded_of(info), on_read)
        after = os.fstat(fd)
        if self._is_strict and not is_unchanged(info, after):
            raise changed_error(quote_name(path))
        if link.size != size:
            return None
        if is_unchanged(info, after):
            if state and after.st_ctime_ns == info.st_ctime_ns:
                self._known.add(state, link)
            return link
        was_appended_to = after.st_size > size and self._hasher.link(fd, path, 0, size, attributes) == link
        return link if was_appended_to else None

    def _hash(
        self, id: int, fd: int, path: bytes, size: int, attributes: bytes, on_read: Callable[[int], None]
    ) -> DagLink:
        offset = 0

        def on_leaf(leaf: DagLink) -> None:
            nonlocal offset
            self._db.execute(
                "INSERT OR REPLACE INTO leaves VALUES (?, ?, ?, ?)", (id, offset, leaf.size, leaf.cid.multihash)
            )
            offset += leaf.size
            on_read(leaf.size)

        link = self._hasher.link(fd, path, 0, size, attributes, on_leaf)
        on_read(size - offset)
        return link

    def find_leaves(self, file: Entry) -> bool:
        """Hash a file if only its link is known. Return whether `leaves` now has those of that link."""
        if self._db.execute("SELECT 1 FROM leaves WHERE entry = ?", (file.id,)).fetchone():
            return True
        with contextlib.suppress(errors.NotFound, ReadFailed), opened(file.path) as fd:
            link = self._hash(file.id, fd, file.path, file.size, self.encoded(file.attributes), lambda _: None)
            if link.cid.encode() == file.link:
                return True
        self._db.execute("DELETE FROM leaves WHERE entry = ?", (file.id,))
        return False

    def still_begins_with(self, file: Entry, fd: int, on_leaf: Callable[[DagLink], None]) -> bool:
        """Return whether an open file has the content of the scan, apart from what was appended."""
        link = self._hasher.link(fd, file.path, 0, file.size, self.encoded(file.attributes), on_leaf)
        return link.cid.encode() == file.link

    # --- reading -------------------------------------------------------------------------------------

    @property
    def root(self) -> Entry:
        """The entry that is stored."""
        return next(self._select("id = ?", ROOT))

    def children(self, directory: Entry, hashes: range) -> Iterator[Entry]:
        """Yield the entries of a directory whose names have these hashes."""
        return self._select("parent = ? AND hash BETWEEN ? AND ?", *_key(directory.id, hashes))

    def decided_children(self, directory: Entry) -> Iterator[Entry]:
        """Yield the entries of a directory that have a way, in the order of the scan."""
        return self._select("parent = ? AND way NOT NULL ORDER BY id", directory.id)

    def has_shard(self, directory: Entry, hashes: range, cid: CID) -> bool:
        """Return whether a directory has this shard in this place."""
        query = "SELECT 1 FROM shards WHERE directory = ? AND first = ? AND last = ? AND link = ?"
        return bool(self._db.execute(query, (*_key(directory.id, hashes), cid.encode())).fetchone())

    def kept(self, directory: Entry) -> Iterator[tuple[CID, bytes]]:
        """Yield the blocks whose entries a directory takes over, each with the omitted names between slashes."""
        query = "SELECT first, last, source FROM kept WHERE directory = ?"
        for first, last, source in self._db.execute(query, (directory.id,)):
            names = self._db.execute(f"SELECT name {_OMITTED}", (directory.id, first, last))
            yield CID.decode(source), b"/".join(name for name, in names)

    def omitted_bytes(self, directory: Entry, hashes: range) -> float:
        """Return the length of the omitted names with these hashes, and a slash for each."""
        query = f"SELECT total(length(name) + 1) {_OMITTED}"
        return float(self._db.execute(query, _key(directory.id, hashes)).fetchone()[0])

    def undecided(self, limit: int) -> list[Entry]:
        """Return entries whose way is to be decided next."""
        return list(self._select("way = ? LIMIT ?", Way.UNDECIDED, limit))

    def sent_files(self, min_bytes: int) -> Iterator[Entry]:
        """Yield the files that are sent, have a link, and are longer than that."""
        return self._select("way = ? AND kind = 'file' AND link NOT NULL AND size > ?", Way.SENT, min_bytes)

    def _select(self, condition: str, *values: int | bytes) -> Iterator[Entry]:
        return map(Entry._make, self._db.execute(_SELECT + condition, values))

    def leaves(self, file: Entry, start: int, stop: int) -> list[Leaf]:
        """Return the leaves that begin in a range."""
        query = "SELECT offset, length, multihash FROM leaves WHERE entry = ? AND offset >= ? AND offset < ?"
        return list(map(Leaf._make, self._db.execute(query, (file.id, start, stop))))

    def copies(self, file: Entry) -> Iterator[StoredRange]:
        """Yield what need not be sent of a file, in order."""
        query = "SELECT offset, length, file, source FROM copies WHERE entry = ? ORDER BY offset"
        for offset, length, cid, source in self._db.execute(query, (file.id,)):
            yield StoredRange(offset, length, CID.decode(cid), source)

    # --- deciding ------------------------------------------------------------------------------------

    def start_over(self, way: Way, previous: CID | None = None) -> None:
        """Forget all decisions. With SENT, everything is sent, and otherwise the root is to be decided."""
        self._db.executescript("DELETE FROM copies; DELETE FROM kept; DELETE FROM omitted")
        self._db.execute(
            "UPDATE entries SET way = ?, base = NULL WHERE way NOT NULL OR ?",
            (way if way == Way.SENT else None, way == Way.SENT),
        )
        self.set_way(self.root, way, previous and DirEntry(b"", previous, 0))

    def set_way(self, entry: Entry, way: Way, base: DirEntry | None = None) -> None:
        """Decide on an entry. `base` is what the previous version has at its path."""
        if base is None:
            self._db.execute("UPDATE entries SET way = ? WHERE id = ?", (way, entry.id))
        else:
            self._db.execute(
                "UPDATE entries SET way = ?, base = ?, base_tsize = ? WHERE id = ?",
                (way, base.cid.encode(), base.tsize, entry.id),
            )

    def omit(self, directory: Entry, names: Iterable[bytes]) -> None:
        """Note entries of its base that a directory does not take over."""
        rows = ((directory.id, name_hash(name), name) for name in names)
        self._db.executemany("INSERT INTO omitted VALUES (?, ?, ?)", rows)

    def keep(self, directory: Entry, hashes: range, source: CID) -> None:
        """Let a directory take its entries with these hashes and no way from its base or a shard of that."""
        self._db.execute("INSERT INTO kept VALUES (?, ?, ?, ?)", (*_key(directory.id, hashes), source.encode()))

    def add_copies(self, file: Entry, copies: Iterable[StoredRange]) -> None:
        """Note what need not be sent of a file."""
        rows = ((file.id, offset, length, cid.encode(), source) for offset, length, cid, source in copies)
        self._db.executemany("INSERT INTO copies VALUES (?, ?, ?, ?, ?)", rows)


def _key(directory: int, hashes: range) -> tuple[int, bytes, bytes]:
    # SQLite's integers have only 63 bits and a sign.
    return directory, hashes[0].to_bytes(8), hashes[-1].to_bytes(8)
