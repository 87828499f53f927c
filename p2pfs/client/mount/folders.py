"""Shows the names of pins and the keys of a bucket as folders, which change while they are mounted."""

from collections.abc import Iterator, Sequence

from p2pfs.buckets.names import is_utf8
from p2pfs.client.mount.block_cache import Blocks
from p2pfs.client.mount.encrypted import EncryptedFile
from p2pfs.client.mount.stored_content import Neighbours, StoredFile, stored_nodes
from p2pfs.client.mount.tree_nodes import (
    FRESH_S,
    Attributes,
    Directory,
    Node,
    Unreadable,
    alias_stem,
    is_alias,
    mounted_name,
)
from p2pfs.formats.crypt.encrypted_content import EncryptedContent
from p2pfs.pins.verbs import FOLDER, MAX_PAGE, FolderEntry, FolderRequest

MIN_WINDOW = 4
ENCRYPTED_PIN = "a client has encrypted it; get or mount it by its own name or link, with its key"


def pin_nodes(blocks: Blocks, pins: Sequence[FolderEntry], mtime_ns: int | None = None) -> list[Node]:
    """Return the nodes of pins. Without `mtime_ns`, each has the time of its store."""
    refusals = [ENCRYPTED_PIN if pin.is_encrypted else pin.error for pin in pins]
    readable = (pin for pin, refusal in zip(pins, refusals, strict=True) if not refusal)
    roots = [(pin.cid, mtime_ns or _created_ns(pin), pin.size) for pin in readable if pin.cid]
    nodes = iter(stored_nodes(blocks, roots))
    return [Unreadable(refusal) if refusal else next(nodes) for refusal in refusals]


def _created_ns(entry: FolderEntry) -> int:
    return round(entry.created * 1000) * 10**6


def content_nodes(blocks: Blocks, entries: Sequence[FolderEntry], are_objects: bool) -> list[Node]:
    """Return the nodes of pins or objects."""
    if not are_objects:
        return pin_nodes(blocks, entries)
    roots = [(entry.cid, _created_ns(entry), entry.size) for entry in entries if entry.cid]
    nodes: list[Node] = []
    group = Neighbours()
    for entry, (cid, created_ns, size) in zip(entries, roots, strict=True):
        if entry.is_encrypted and entry.content is None:
            nodes.append(Unreadable(entry.error or "it is encrypted with SSE-C; get it with an S3 client and its key"))
            continue
        encrypted = EncryptedContent.from_wire(entry.content) if entry.is_encrypted else None
        file = StoredFile(blocks, Attributes(created_ns), cid, encrypted.stored_size if encrypted else size)
        group = group.add(file)
        nodes.append(EncryptedFile(blocks, Attributes(created_ns), encrypted, file) if encrypted else file)
    return nodes


class Folder(Directory):
    """The names with a prefix. Where one is both a file and a folder, the folder keeps it."""

    valid_s = FRESH_S
    WITH_DELETED = False

    def __init__(self, blocks: Blocks, mtime_ns: int, bucket: str = "", prefix: str = "") -> None:
        """Without a bucket, it has pins."""
        super().__init__(Attributes(mtime_ns))
        self._blocks, self._bucket, self._prefix = blocks, bucket, prefix
        self._window, self._hits = MIN_WINDOW, 0

    def entries(self) -> Iterator[tuple[bytes, Node]]:
        """Yield the entries."""
        return self._beginning_with("")

    def lookup(self, name: bytes) -> Node | None:
        """Return an entry, or None. Its successors are fetched too: more of them while they are being looked up."""
        if (node := self._blocks.recent.get((self, name))) is not None:
            self._hits += 1
            return node
        if not is_utf8(text := name.decode(errors="surrogateescape")):
            return None
        if is_alias(name):
            return next((it for shown, it in self._beginning_with(alias_stem(name).decode()) if shown == name), None)
        grown = self._window * 4 if self._hits * 4 >= self._window else self._window // 4
        self._window, self._hits = max(MIN_WINDOW, min(grown, MAX_PAGE)), 0
        page, following = self._page(self._prefix + text, self._window, is_lookup=True)
        subfolder = f"{self._prefix}{text}/"
        if name not in page and following is not None and following <= subfolder:  # `a.txt` comes before `a/`
            page, _ = self._page(subfolder, 1)
        return page.get(name)

    def _beginning_with(self, begins: str) -> Iterator[tuple[bytes, Node]]:
        start: str | None = ""
        while start is not None:
            page, start = self._page(start, MAX_PAGE, begins)
            yield from page.items()

    def _page(
        self, start: str, limit: int, begins: str = "", is_lookup: bool = False
    ) -> tuple[dict[bytes, Node], str | None]:
        request = FolderRequest(self._bucket, self._prefix, start, limit, begins, self.WITH_DELETED, is_lookup)
        entries, following = self._blocks.remote.ask(lambda calls, deadline: calls.call(deadline, FOLDER, request))
        # S3 clients mark a folder with an empty object.
        entries = [it for it in entries if it.size or it.name != self._prefix or not self._bucket]
        items = iter(self._items([it for it in entries if not it.is_folder]))
        page: dict[bytes, Node] = {}
        for entry in entries:
            name = entry.name.removeprefix(self._prefix).removesuffix("/").encode()
            name = mounted_name(name, b"file" if entry.has_folder else b"")
            page[name] = self._subfolder(entry.name) if entry.is_folder else next(items)
            self._blocks.recent.put((self, name), page[name])
        return page, following

    def _subfolder(self, prefix: str) -> Node:
        return type(self)(self._blocks, self.mtime_ns, self._bucket, prefix)

    def _items(self, entries: list[FolderEntry]) -> list[Node]:
        return content_nodes(self._blocks, entries, are_objects=bool(self._bucket))
