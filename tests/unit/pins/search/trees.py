"""Versions of directories in memory, and searches of them that count their reads."""

from typing import Any

from p2pfs.catalog.pins import Pin
from p2pfs.formats.ipld import unixfs
from p2pfs.formats.ipld.cid import CID
from p2pfs.pins.search.name_search import NameSearch, Target, Version
from p2pfs.pins.search.path_changes import PathChanges
from p2pfs.pins.search.path_pattern import PathPattern
from p2pfs.pins.search.results import Results
from p2pfs.pins.search.verbs import Match, PathChange, Unreadable
from p2pfs.protocol import wire
from tests.unit.formats.ipld.dags import BlockDict, node, raw, sharded_directory

type Tree = bytes | dict[str, Tree]
SHARDED_FROM = 300


class Store(BlockDict):
    """Names with versions. A version's date is its number, from 1."""

    def __init__(self) -> None:
        super().__init__()
        self.names: dict[str, list[Pin]] = {}
        self.unreadable = Unreadable()

    def build(self, tree: Tree) -> tuple[CID, int]:
        if isinstance(tree, bytes):
            return raw(tree).cid, len(tree)
        links = [(name.encode(), *self.build(child)) for name, child in sorted(tree.items())]
        if len(links) < SHARDED_FROM:
            return self.put(node([(cid, name, size) for name, cid, size in links], unixfs.DIRECTORY_DATA)), 0
        root, blocks = sharded_directory((cid.encode(), name, size) for name, cid, size in links)
        for block in blocks:
            self.put(block)
        return root.cid, 0

    def add(self, name: str, *trees: Tree) -> None:
        for tree in trees:
            self.pin(name, *self.build(tree))

    def pin(self, name: str, cid: CID, size: int = 0) -> None:
        versions = self.names.setdefault(name, [])
        versions.insert(0, Pin(cid, name, size, None, 1, 1, len(versions) + 1, 0, "0" * 32))

    def lose(self, tree: Tree) -> None:
        del self.data[self.build(tree)[0].multihash]

    def changes(self, name: str, inner: str, limit: int = 0) -> list[PathChange]:
        def page(results: Results, start: int | None) -> int | None:
            return PathChanges(results, inner, lambda *_: None).send(self.names[name], start or 0)

        return self._pages(PathChange, page, limit)

    def find(self, pattern: str, limit: int = 0, inner: str = "") -> list[Match]:
        def page(results: Results, after: Any) -> Any:
            targets = (
                Target(name, f"{name}/{inner}".rstrip("/"), map(Version.of, pins), inner)
                for name, pins in sorted(self.names.items())
            )
            return NameSearch(results, PathPattern(pattern), lambda *_: None, "").send(targets, after)

        return self._pages(Match, page, limit)

    def _pages[Row](self, shape: type[Row], page: Any, limit: int) -> list[Row]:
        parts: list[bytes] = []
        self.loaded.clear()
        following = None
        while True:
            results = Results(parts.append, self.load, limit)
            start, following = following, page(results, following)
            assert following is None or following != start, "each page must get further"
            results.flush()
            self.unreadable = results.unreadable
            if following is None:
                return wire.decode_rows(shape, b"".join(parts))
