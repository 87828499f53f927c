"""Walks stored directories for the entries whose names may match, and reads a subtree that occurs again only once.

When the walk leaves a block, it remembers only the links that lead to such names. So a subtree without any costs one
look-up when another version or name has it too, and one with some is replayed from memory.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import NamedTuple

from p2pfs import errors
from p2pfs.formats.ipld import branch, dag, hamt
from p2pfs.formats.ipld.branch import BlockLoader
from p2pfs.formats.ipld.cid import CID, DAG_PB
from p2pfs.formats.ipld.unixfs import TYPE_SHARD
from p2pfs.local.gitignore import decode_path
from p2pfs.pins.search.results import UNREADABLE
from p2pfs.pins.search.verbs import MAX_DEPTH, MAX_PATH_CHARS

MAX_REMEMBERED = 200_000
"""Blocks and links, at about 300 bytes each. Beyond that, the older half is forgotten, and may be read again."""


class Entry(NamedTuple):
    """An entry whose name may match."""

    path: str
    """Below the directory at which the walk began."""
    cid: CID
    type: str
    size: int | None


class _Link(NamedTuple):
    number: int
    """Its place among all links of its block."""
    name: bytes | None
    """None for a shard, which holds more entries of the same directory."""
    cid: CID
    link_bytes: int
    may_match: bool


class _Block(NamedTuple):
    type: str
    size: int | None
    links: Sequence[_Link] = ()
    """Those that may match, or may lead to an entry that does."""


@dataclass
class _Level:
    """A block on the way from the root to the current entry."""

    cid: CID
    block: _Block
    folder: str
    """Empty, or ends with a slash."""
    newer: CID | None
    """The same directory in the newer version."""
    rest: Iterator[_Link]
    resumes_at: Sequence[int] = ()
    """The numbers of the links, from this block down, that an earlier page has dealt with last."""
    number: int = 0
    """Of the link in hand."""


class TreeSearch:
    """The walks of one request, which share their memory."""

    def __init__(
        self, load: BlockLoader, may_match: Callable[[str], bool], skip: Callable[[str, errors.P2pfsError], None]
    ) -> None:
        """`skip` gets the path of an entry that cannot be read, and the reason."""
        self._load, self._may_match, self._skip = load, may_match, skip
        self._finder = dag.PathFinder(load)
        self._blocks: dict[CID, _Block] = {}
        self._remembered = 0
        self._levels: list[_Level] = []

    @property
    def position(self) -> tuple[int, ...]:
        """Where the current walk is, for the `after` of a later one."""
        return tuple(level.number for level in self._levels)

    def describe(self, cid: CID, link_bytes: int) -> tuple[str, int | None]:
        """Return the type and size of an entry. Raises one of UNREADABLE."""
        block = self._block(cid, link_bytes)
        return block.type, block.size

    def walk(self, root: CID, newer: CID | None, after: Sequence[int] = ()) -> Iterator[Entry | None]:
        """Yield the entries below a root, and None for each other step, so that the caller can stop at any point.

        What the directory `newer` has at the same path is left out. Raises one of UNREADABLE for the root itself.
        """
        self._levels = []
        self._enter(root, self._block(root, 0), "", newer, after)
        while self._levels:
            level = self._levels[-1]
            link = next(level.rest, None)
            if link is None:
                self._leave()
                continue
            level.number = link.number
            path = level.folder + decode_path(link.name or b"")
            is_resumed = bool(level.resumes_at) and level.resumes_at[0] == link.number
            try:
                yield from self._visit(level, link, path, is_resumed)
            except UNREADABLE as error:
                if not is_resumed:
                    self._skip(path, error)
                    yield None

    def _visit(self, level: _Level, link: _Link, path: str, is_resumed: bool) -> Iterator[Entry | None]:
        if not (link.may_match or self._may_lead_to_match(link.cid)):
            return
        if len(self._levels) > MAX_DEPTH or len(path) > MAX_PATH_CHARS:
            raise errors.Malformed("it is nested too deep")
        newer = level.newer if link.name is None else self._child(level.newer, link.name)
        if newer == link.cid:
            if not is_resumed:  # a page that could stop where it began might never get further
                yield None
            return
        block = self._block(link.cid, link.link_bytes)
        if not is_resumed:
            yield Entry(path, link.cid, block.type, block.size) if link.may_match else None
        if block.links:
            folder = level.folder if link.name is None else f"{path}/"
            self._enter(link.cid, block, folder, newer, level.resumes_at[1:] if is_resumed else ())

    def _child(self, directory: CID | None, name: bytes) -> CID | None:
        """What cannot be read in the newer version was not reported from there, so it counts as absent."""
        if directory is None:
            return None
        try:
            trail, _ = self._finder.resolve(directory, [name])
        except (errors.NotFound, *UNREADABLE):
            return None
        return trail[-1]

    def _enter(self, cid: CID, block: _Block, folder: str, newer: CID | None, after: Sequence[int]) -> None:
        first = after[0] if after else 0
        rest = (link for link in block.links if link.number >= first)
        self._levels.append(_Level(cid, block, folder, newer, rest, after))

    def _leave(self) -> None:
        level = self._levels.pop()
        useful = [link for link in level.block.links if link.may_match or self._may_lead_to_match(link.cid)]
        self._remember(level.cid, level.block._replace(links=useful))

    def _may_lead_to_match(self, cid: CID) -> bool:
        known = self._blocks.get(cid)
        return known is None or bool(known.links)

    # --- blocks --------------------------------------------------------------------------------------

    def _block(self, cid: CID, link_bytes: int) -> _Block:
        if cid.codec != DAG_PB:
            return _Block("file", link_bytes)
        block = self._blocks.get(cid)
        if block is None:
            block = self._read(cid)
            self._remember(cid, block)
        return block

    def _read(self, cid: CID) -> _Block:
        raw_links, node = branch.parse(cid, branch.fetch(self._load, cid))
        kind = branch.kind(cid, node)
        if kind == "file":
            return _Block(kind, branch.file_size(cid, raw_links, node))
        if kind == "symlink":
            return _Block(kind, len(node.data))
        if node.type == TYPE_SHARD:
            named = list(hamt.split_links(raw_links, hamt.parse_params(node)))
        else:
            named = [(raw_link[1], raw_link) for raw_link in raw_links]
        links = []
        for number, (name, (encoded_cid, _, link_bytes)) in enumerate(named):
            child = branch.child(cid, encoded_cid)
            may_match = name is not None and self._may_match(decode_path(name))
            if may_match or child.codec == DAG_PB:  # only its own block says whether that is a directory
                links.append(_Link(number, name, child, link_bytes, may_match))
        return _Block(kind, None, links)

    def _remember(self, cid: CID, block: _Block) -> None:
        if (old := self._blocks.pop(cid, None)) is not None:
            self._remembered -= _weight(old)
        self._blocks[cid] = block
        self._remembered += _weight(block)
        if self._remembered > MAX_REMEMBERED:
            self._blocks = dict(islice(self._blocks.items(), len(self._blocks) // 2, None))
            self._remembered = sum(map(_weight, self._blocks.values()))


def _weight(block: _Block) -> int:
    return 1 + len(block.links)
