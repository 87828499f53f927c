"""Downloads a folder of a bucket as a directory. Keys are untrusted, and those that cannot be paths are skipped."""

import hashlib
import json
import os
import tempfile
from collections.abc import Iterable, Iterator
from typing import IO

from p2pfs import errors
from p2pfs.buckets.names import split_name
from p2pfs.buckets.verbs import LISTOBJECTS, ListedObject, ObjectsRequest, ObjectVersion
from p2pfs.client import part_files
from p2pfs.client.answers import FetchedObjects, Updated
from p2pfs.client.download import decrypt
from p2pfs.client.download.get_directory import DirDownload, FileJob, TreeBuilder
from p2pfs.client.download.get_options import GetOptions
from p2pfs.client.download.local_caches import content_tag
from p2pfs.client.download.matching_ranges import BlockRange
from p2pfs.client.download.partial_directory import is_unfinished
from p2pfs.client.download.update_directory import DirUpdate, should_update
from p2pfs.client.rpc.calls import Calls, OnProgress
from p2pfs.client.rpc.deadline import Deadline
from p2pfs.client.tally import Tally
from p2pfs.formats.crypt.encrypted_content import EncryptedContent
from p2pfs.formats.ipld.cid import CID, RAW
from p2pfs.formats.ipld.directory import check_name
from p2pfs.formats.ipld.multihash import SHA2_256, multihash
from p2pfs.local.file_selection import SkippedEntry
from p2pfs.local.tree_walk import MAX_TREE_DEPTH

SPOOL_BYTES = 256 * 1024
"""A listing larger than this spills from memory to a file."""


def get_objects(
    calls: Calls, name: str, path: str | None, deadline: Deadline, progress: OnProgress | None, *, update: bool,
    options: GetOptions,
) -> FetchedObjects:
    """Download the folder `name` into a directory."""
    target = _choose_target(name, path)
    exists, tally = should_update(target, options), Tally(deadline, progress)
    with tempfile.SpooledTemporaryFile(SPOOL_BYTES) as spool:
        listing = Listing(
            spool, split_name(name)[1],
            calls.rows(deadline, LISTOBJECTS, ObjectsRequest(name, versions=False, keys=True))
        )
        key, origin = str(listing.id), options.of_unscanned(listing.private)
        if exists and not update and os.listdir(target) and not is_unfinished(target, key):
            raise errors.Refused(f"{target} is not empty; --update synchronizes it, or give another name")
        if listing.is_empty and split_name(name)[1]:
            raise errors.NotFound(f"there are no objects in {name}")
        if options.delete and listing.is_empty:  # a bucket may have been lost and created again
            raise errors.Refused(f"there are no objects in {name}, so --delete would remove everything in {target}")
        if options.delete and listing.left_out:
            raise errors.Refused(f"--delete needs a complete download, but {listing.left_out[0].reason}")
        if exists:
            options = options._replace(only_adds=not update)
            it = _ObjectsUpdate(calls, deadline, tally, listing).update(listing.id, target, key, origin, options)
        else:
            part_files.check_target(target, "directory", force=False)
            download = _ObjectsDownload(calls, deadline, tally, listing)
            files = download.download(listing.id, target, key, origin, total_bytes=listing.size)
            it = Updated(target, files, 0, 0, 0, 0)
    return FetchedObjects(
        it.path, it.new, it.changed, it.same, it.deleted, it.kept, listing.folder_markers,
        listing.left_out + it.left_out, it.changes, *tally.finish(),
    )


def _choose_target(name: str, path: str | None) -> str:
    if path == "":
        raise errors.UsageError("the output path is empty; give . for the current folder")
    if path is not None:
        return path.rstrip("/") or "/"
    folder = name.removesuffix("/").rpartition("/")[2]
    if not part_files.is_safe_name(folder):
        raise errors.UsageError(f"{name} does not end with a name for a directory; give one")
    return folder


class Listing:
    """The objects of a folder that can be files or directories, kept in a file rather than in memory."""

    def __init__(self, spool: IO[bytes], prefix: str, objects: Iterable[ListedObject]) -> None:
        """Read all `objects`, which are in key order: the node would not wait while their content is fetched."""
        self.is_empty = True
        self.size = self.folder_markers = 0
        self.left_out: list[SkippedEntry] = []
        self.private: list[str] = []
        self._spool = spool
        self._clashing: set[str] = set()
        digest = hashlib.sha256()
        shorter: list[tuple[str, int]] = []  # files whose paths are prefixes of the current one, with their sizes
        for it, content, error in objects:
            self.is_empty = False
            path = it.name.removeprefix(prefix)
            if problem := error or _problem(path, it, has_key=content is not None):
                self._leave_out(it.name, problem)
                continue
            while shorter and not path.startswith(shorter[-1][0]):
                shorter.pop()
            if shorter and path.startswith(shorter[-1][0] + "/"):
                file, size = shorter.pop()
                self._clashing.add(file)
                self.size -= size
                self._leave_out(prefix + file, f"it is also the folder of {it.name!r}")
            if _is_marker(path):
                self.folder_markers += 1
            else:
                shorter.append((path, it.size))
            if it.is_private:
                self.private.append(path.removesuffix("/"))
            self.size += it.size
            line = json.dumps([path, str(it.cid), it.size, *([] if content is None else [content])]).encode() + b"\n"
            spool.write(line)
            digest.update(line)
        self.id = CID(RAW, multihash(SHA2_256, digest.digest()))
        """Stands in for the root's CID, so that a download resumes only one of the same objects."""

    def _leave_out(self, key: str, problem: str) -> None:
        self.left_out.append(SkippedEntry(key, f"the object {key!r} is left out: {problem}", "unread"))

    def __iter__(self) -> Iterator[tuple[list[bytes], bytes, FileJob]]:
        """Yield each object's directories, file name and content. A folder marker has an empty name."""
        self._spool.seek(0)
        for path, cid, size, *content in map(json.loads, self._spool):
            if path not in self._clashing:
                *folders, name = path.encode().split(b"/")
                encrypted = EncryptedContent.from_wire(content[0]) if content else None
                yield folders, name, FileJob(-1, CID.parse(cid), size, encrypted=encrypted)


def _is_marker(path: str) -> bool:
    return not path or path.endswith("/")


def _problem(path: str, it: ObjectVersion, has_key: bool) -> str | None:
    """Return why an object cannot be written to this relative path, if it cannot."""
    if it.is_encrypted and not has_key:
        return "it is encrypted with SSE-C; get it with an S3 client and its key"
    if _is_marker(path) and it.size:
        return "its key ends with a slash, like a folder, but it has content"
    names = path.removesuffix("/").split("/") if path else []
    if len(names) > MAX_TREE_DEPTH:
        return f"it would be in over {MAX_TREE_DEPTH} nested directories"
    try:
        for name in names:
            check_name(name.encode("utf-8", "surrogateescape"))
    except errors.UsageError as error:
        return f"its key is no safe path: {error}"
    return None


class _ObjectsDownload(DirDownload):
    """Downloads a listing into a new directory."""

    def __init__(self, calls: Calls, deadline: Deadline, tally: Tally, listing: Listing) -> None:
        super().__init__(calls, deadline, tally, listing.size)
        self._listing = listing

    def walk(self, writer: TreeBuilder, cid: CID) -> None:
        """Create the listing's entries. This relies on keys with a common prefix being adjacent."""
        current: list[bytes] = []

        def change_to(folders: list[bytes]) -> None:
            while current != folders[: len(current)]:
                writer.sync()
                writer.leave()
                current.pop()
            for folder in folders[len(current) :]:
                writer.enter(folder)
                current.append(folder)

        for folders, name, job in self._listing:
            change_to(folders)
            if name and any(self.filter_stale([(self.tag(job) if job.encrypted else job.cid.encode(), name, 0)])):
                self._sync_file(writer, name, job)
        change_to([])
        writer.sync()

    def tag(self, job: FileJob) -> bytes:
        """Return the hash cache tag. A decrypted file must not pass for the ciphertext that its CID names."""
        return super().tag(job) if job.encrypted is None else content_tag(job.cid, b"decrypted")

    def decode(self, job: FileJob, data: memoryview) -> memoryview:
        """Decrypt a small object if it is encrypted."""
        return data if job.encrypted is None else memoryview(job.encrypted.decrypt_all(data))

    def fetch_one(self, job: FileJob) -> None:
        """Fetch one object. It is decrypted in a single thread, since several are fetched concurrently."""
        if job.encrypted is None:
            super().fetch_one(job)
        else:
            decrypt.read_into(self._worker_calls, job.encrypted, job.fd, self._deadline, self.count, 1)


class _ObjectsUpdate(_ObjectsDownload, DirUpdate):
    """Updates an existing directory from a listing."""

    def is_up_to_date(self, name: bytes, job: FileJob) -> bool:
        """Leave an encrypted object to the workers, because its CID is not the hash of the file."""
        return job.encrypted is None and super().is_up_to_date(name, job)

    def block_ranges(self, job: FileJob, old_fd: int) -> Iterator[BlockRange]:
        """Return the ranges of the plaintext."""
        if job.encrypted is None:
            return super().block_ranges(job, old_fd)
        return decrypt.block_ranges(self._worker_calls, job.encrypted, self._load, self._deadline)
