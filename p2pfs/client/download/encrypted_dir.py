"""Downloads an encrypted directory, taking names and keys from its index and decrypting files before writing them."""

import os
from collections.abc import Iterator

from p2pfs import errors
from p2pfs.client.download import decrypt, encrypted_metadata
from p2pfs.client.download.file_attributes import parse_attrs
from p2pfs.client.download.get_directory import DirDownload, FileJob, TreeBuilder
from p2pfs.client.download.matching_ranges import BlockRange
from p2pfs.client.download.update_directory import DirUpdate
from p2pfs.client.rpc.calls import Calls
from p2pfs.client.rpc.deadline import Deadline
from p2pfs.client.tally import Tally
from p2pfs.formats.crypt import directory_index
from p2pfs.formats.crypt.directory_index import GROUP, IndexRow
from p2pfs.formats.crypt.encrypted_content import EncryptedContent
from p2pfs.formats.ipld import branch, dag
from p2pfs.formats.ipld.cid import CID
from p2pfs.pins.verbs import LIST, ByRef, Entry


class EncryptedDirDownload(DirDownload):
    """A DirDownload that lists entries from the encrypted index and decrypts what it fetches."""

    def __init__(
        self, calls: Calls, deadline: Deadline, tally: Tally, approx_bytes: int | None, key: bytes,
        path: tuple[str, ...],
    ) -> None:
        super().__init__(calls, deadline, tally, approx_bytes)
        self._key = key
        self._path = path
        """The path inside the root of the directory to download."""
        self._group_number = -1
        self._group: dict[str, Entry] = {}

    def walk(self, writer: TreeBuilder, cid: CID) -> None:
        """Create the entries in the index and queue its files."""
        rows = encrypted_metadata.read_rows(self._calls, cid, self._key, self._deadline)
        if self._path:
            directory_index.find(rows, self._path)
        for _, row in directory_index.descendants(rows):
            name, attrs = os.fsencode(row.name), parse_attrs(row)
            if row.kind == "enter":
                writer.enter(name, attrs)
            elif row.kind == "leave":
                self.end_listing(writer)
                writer.leave()
            elif row.kind == "symlink":
                writer.symlink(name, os.fsencode(row.target), attrs)
            else:
                try:
                    entry = self._entry(cid, row)
                except errors.Unavailable as error:
                    self._missing.entries.append(((*writer.names, name), error))
                else:
                    self.add_file(writer, name, FileJob(-1, entry.cid, entry.size, row, attrs))
        self.end_listing(writer)

    def _entry(self, root: CID, row: IndexRow) -> Entry:
        """Return the stored entry for a file. The listing of its group is cached for the following rows."""
        folder, _, name = directory_index.stream_path(row.number).rpartition("/")
        if row.number // GROUP != self._group_number:
            self._group, self._group_number = {}, -1
            for entry in self.list_group(root, folder):
                self._group[entry.name] = entry
                if len(self._group) > GROUP:
                    raise errors.Malformed(f"{root}/{folder}: no encrypted directory has over {GROUP} entries there")
            self._group_number = row.number // GROUP
        if name not in self._group:
            raise errors.Malformed(f"{root}/{folder}/{name}: listed in the index, but missing")
        return self._group[name]

    def list_group(self, root: CID, folder: str) -> Iterator[Entry]:
        """List one group directory of the stored root."""
        return self._calls.rows(self._deadline, LIST, ByRef(f"{root}/{folder}"))

    def decode(self, job: FileJob, data: memoryview) -> memoryview:
        """Decrypt a small file."""
        assert job.row is not None
        return memoryview(EncryptedContent.of(job.cid, [job.row.size], job.row.key).decrypt_all(data))

    def fetch_one(self, job: FileJob) -> None:
        """Fetch and decrypt one file in a single thread, since several files are fetched concurrently."""
        assert job.row is not None
        file = decrypt.find_file(self._worker_calls, str(job.cid), job.row.key, self._deadline, job.row.size)
        decrypt.read_into(self._worker_calls, file, job.fd, self._deadline, self.count, threads=1)


class EncryptedDirUpdate(DirUpdate, EncryptedDirDownload):
    """Updates from an encrypted directory. Each store re-encrypts files, so small ones are fetched to be compared."""

    def walk(self, writer: TreeBuilder, cid: CID) -> None:
        """Compare the entries in the encrypted index."""
        self._updater.set_attributes(self._root_attrs)
        EncryptedDirDownload.walk(self, writer, cid)

    def add_file(self, writer: TreeBuilder, name: bytes, job: FileJob) -> None:
        """Queue a file unless it is known to be up to date."""
        for _ in self._updater.filter_stale([(self.tag(job), name, 0)]):
            super().add_file(writer, name, job)

    def list_group(self, root: CID, folder: str) -> Iterator[Entry]:
        """List one group directory of the stored root from its blocks."""
        for name, cid, tsize in dag.entries(self._load, dag.resolve(self._load, root, [folder.encode()])):
            yield Entry(os.fsdecode(name), cid, "file", tsize if branch.is_plain(cid) else None)

    def block_ranges(self, job: FileJob, old_fd: int) -> Iterator[BlockRange]:
        """Return the plaintext ranges by which an encrypted file can be compared."""
        assert job.row is not None
        file = decrypt.find_file(self._worker_calls, str(job.cid), job.row.key, self._deadline, job.row.size)
        return decrypt.block_ranges(self._worker_calls, file, self._load, self._deadline)
