"""Shows encrypted files and directories as their plaintext. Keys and plaintext stay in this process and the kernel."""

import functools
import os
from collections.abc import Callable, Iterable, Iterator
from functools import partial

from p2pfs import errors
from p2pfs.client.mount.block_cache import Blocks
from p2pfs.client.mount.stored_content import StoredFile, symlink
from p2pfs.client.mount.tree_nodes import (
    Attributes,
    Chunk,
    Directory,
    File,
    FixedDirectory,
    Node,
    mounted_name,
)
from p2pfs.formats.crypt import directory_index, segments
from p2pfs.formats.crypt.directory_index import IndexRow
from p2pfs.formats.crypt.encrypted_content import EncryptedContent


class EncryptedFile(File):
    """A file that is decrypted and authenticated by whole segments."""

    __slots__ = ("_blocks", "_encrypted", "_stored")

    def __init__(self, blocks: Blocks, attributes: Attributes, encrypted: EncryptedContent, stored: StoredFile) -> None:
        super().__init__(attributes, stored.cid.multihash, encrypted.size)
        self._blocks, self._encrypted, self._stored = blocks, encrypted, stored

    def read(self, start: int, stop: int) -> Iterator[Chunk]:
        """Yield the plaintext of a range."""
        while start < stop:
            stream = next(self._encrypted.streams(start))
            segment = next(segments.segments(stream.size, start - stream.start))
            first, end = stream.start + segment.start, stream.start + segment.start + segment.length
            key = self._encrypted.cid, self._encrypted.key, first
            plain = self._blocks.cache.get_or_fetch(key, partial(self._decrypt, first, end))
            yield memoryview(plain)[start - first : stop - first]
            start = end

    def _decrypt(self, start: int, stop: int) -> bytes:
        chunks = self._encrypted.decrypt(lambda offset, length: self._stored.read(offset, offset + length), start, stop)
        return b"".join(map(bytes, chunks))


class _IndexedFile(File):
    """A file of an encrypted directory. Its ciphertext is looked up when it is read."""

    __slots__ = ("_key", "_number", "_open")

    def __init__(self, attributes: Attributes, row: IndexRow, open: Callable[[int, int, bytes], File]) -> None:
        super().__init__(attributes, size=row.size)
        self._number, self._key, self._open = row.number, row.key, open

    def read(self, start: int, stop: int) -> Iterator[Chunk]:
        return self._open(self._number, self.size, self._key).read(start, stop)


def encrypted_directory(blocks: Blocks, root: Directory, attributes: Attributes, rows: Iterable[IndexRow]) -> Directory:
    """Return the tree of these rows of an index. `root` is the stored directory with the ciphertext."""
    @functools.lru_cache(256)
    def open_file(number: int, size: int, key: bytes) -> File:
        path = directory_index.stream_path(number)
        node: Node | None = root
        for name in path.encode().split(b"/"):
            node = node.lookup(name) if isinstance(node, Directory) else None
        if not isinstance(node, StoredFile) or node.size != segments.ciphertext_size(size):
            raise errors.Corrupt(f"the ciphertext {path} is not what the index lists")
        return EncryptedFile(blocks, attributes, EncryptedContent.of(node.cid, [size], key), node)

    stack: list[dict[bytes, Node]] = [{}]
    for row in rows:
        name, own = mounted_name(os.fsencode(row.name)), Attributes.stored(row.mode, row.mtime, root.mtime_ns)
        if row.kind == "leave":
            stack.pop()
        elif row.kind == "enter":
            stack.append({})
            stack[-2][name] = FixedDirectory(own, stack[-1])
        elif row.kind == "symlink":
            stack[-1][name] = symlink(own, os.fsencode(row.target))
        else:
            stack[-1][name] = _IndexedFile(own, row, open_file)
    return FixedDirectory(attributes, stack[0])
