"""The layout of a backup directory. It matches a node's data directory, so the same tools read both.

    ledger.jsonl              the newest export
    ledger-000001.jsonl       earlier exports; higher numbers are newer
    ledger-incomplete.jsonl   the last export from a node that could not guarantee that it had all rows
    ledger-incomplete-000001.jsonl      earlier ones of those
    blocks/abc/abc...         one file per block, named by its hash
"""

import contextlib
import errno
import os
import re
import shutil
import tempfile
from collections.abc import Iterator
from typing import IO

from p2pfs import errors
from p2pfs.client import part_files
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.ipld.dagpb import MAX_BLOCK_BYTES
from p2pfs.formats.ipld.multihash import BLAKE3, SHA2_256, SHA2_512, code_of, digest_of, matches
from p2pfs.ledger.storage import ledger_dump

DUMP, NEW_DUMP, INCOMPLETE, BLOCKS = "ledger.jsonl", "ledger.jsonl.part", "ledger-incomplete.jsonl", "blocks"
_SUFFIXES = {SHA2_256: "", BLAKE3: ".blake3", SHA2_512: ".sha2-512"}
_EARLIER_DUMP = re.compile(r"ledger-([0-9]{6,18})\.jsonl")
_EARLIER_INCOMPLETE = re.compile(r"ledger-incomplete-([0-9]{6,18})\.jsonl")
_BLOCK = re.compile(r"[0-9a-f]{64,128}(\.[a-z0-9-]+)?")
_TEMP = "tmp"


def block_name(cid: CID) -> str:
    """Return the file name for a block: its hex digest, with a suffix unless the hash is SHA-256."""
    return digest_of(cid.multihash).hex() + _SUFFIXES[code_of(cid.multihash)]


class BackupFolder:
    """A backup directory. Methods raise OSError. Several threads may read and write blocks concurrently."""

    def __init__(self, path: str) -> None:
        self.path = path
        self.dump = os.path.join(path, DUMP)
        self.new_dump = os.path.join(path, NEW_DUMP)
        self.incomplete_dump = os.path.join(path, INCOMPLETE)
        self._blocks = os.path.join(path, BLOCKS)
        self._temp = os.path.join(self._blocks, _TEMP)

    @property
    def has_blocks(self) -> bool:
        """False for an export of metadata only."""
        return os.path.isdir(self._blocks)

    @contextlib.contextmanager
    def open_export(self, with_blocks: bool) -> Iterator[int]:
        """Lock the directory for an export and yield the descriptor of the new dump. Raises Refused."""
        os.makedirs(self.path, part_files.PRIVATE_MODE, exist_ok=True)
        self._check_is_backup()
        if self.has_blocks and not with_blocks:
            raise errors.Refused(f"{self.path} is a backup with content; export metadata alone into another folder")
        with self._locked():
            if with_blocks:
                shutil.rmtree(self._temp, ignore_errors=True)  # left by an interrupted export
                os.makedirs(self._blocks, part_files.PRIVATE_MODE, exist_ok=True)
                os.makedirs(self._temp, part_files.PRIVATE_MODE, exist_ok=True)
            _remove(self.new_dump)
            fd = os.open(self.new_dump, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
            try:
                yield fd
            finally:
                os.close(fd)
                _remove(self.new_dump)
                shutil.rmtree(self._temp, ignore_errors=True)

    @contextlib.contextmanager
    def _locked(self) -> Iterator[None]:
        path = os.path.join(self.path, "lock")
        fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            try:
                part_files.lock(fd, path)
            except errors.Refused:
                raise errors.Refused(f"another export is writing to {self.path}") from None
            yield
        finally:
            os.close(fd)

    def _check_is_backup(self) -> None:
        """Refuse other directories, especially a data directory, whose ledger.jsonl and blocks would be replaced."""
        own_names = (DUMP, NEW_DUMP, INCOMPLETE, BLOCKS, "lock", "lost+found")
        foreign = [
            name for name in os.listdir(self.path)
            if not (name in own_names or _EARLIER_DUMP.fullmatch(name) or _EARLIER_INCOMPLETE.fullmatch(name))
        ]
        try:
            with open(self.dump, "rb") as file:
                header = ledger_dump.parse_header(file.readline(ledger_dump.MAX_LINE_BYTES))
            is_backup = header.get("source") == "export"
        except (FileNotFoundError, errors.Corrupt):
            is_backup = not foreign
        if not is_backup:
            raise errors.Refused(f"{self.path} is neither empty nor a backup; name a folder of its own")

    # --- dumps ---------------------------------------------------------------------------------------

    def earlier_dumps(self) -> list[tuple[int, str]]:
        """Return the number and path of each earlier dump, oldest first."""
        return self._numbered(_EARLIER_DUMP)

    def incomplete_dumps(self) -> list[str]:
        """Return the paths of the dumps that may be incomplete."""
        paths = [*(path for _, path in self._numbered(_EARLIER_INCOMPLETE)), self.incomplete_dump]
        return list(filter(os.path.exists, paths))

    def _numbered(self, pattern: re.Pattern[str]) -> list[tuple[int, str]]:
        numbered = filter(None, map(pattern.fullmatch, os.listdir(self.path)))
        return sorted((int(name[1]), os.path.join(self.path, name[0])) for name in numbered)

    def publish(self, is_complete: bool) -> None:
        """Sync the blocks, then rename the new dump into place. The one that it replaces is kept under a number."""
        if self.has_blocks:
            for folder in (*self._block_folders(), self._blocks):
                part_files.sync_folder(folder)
        target, pattern = (self.dump, _EARLIER_DUMP) if is_complete else (self.incomplete_dump, _EARLIER_INCOMPLETE)
        if os.path.exists(target):
            number = max((number for number, _ in self._numbered(pattern)), default=0) + 1
            earlier = f"{target.removesuffix('.jsonl')}-{number:06}.jsonl"
            try:
                os.link(target, earlier)
            except OSError as error:
                if error.errno not in part_files.NO_HARD_LINKS:
                    raise
                with open(target, "rb") as old, self._new_file(earlier, self.path) as copy:
                    shutil.copyfileobj(old, copy)
        part_files.sync_folder(self.path)
        part_files.publish(self.new_dump, target, force=True)

    # --- blocks --------------------------------------------------------------------------------------

    def _block_path(self, cid: CID) -> str:
        name = block_name(cid)
        return os.path.join(self._blocks, name[:3], name)

    def block_size(self, cid: CID) -> int | None:
        """Return the size of a block, or None if it is missing."""
        try:
            return os.stat(self._block_path(cid)).st_size
        except FileNotFoundError:
            return None

    def read(self, cid: CID) -> bytes:
        """Read a block from the device, and verify it. Raises NotFound, Corrupt."""
        try:
            with open(self._block_path(cid), "rb") as file:
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
                data = file.read(MAX_BLOCK_BYTES + 1)
        except FileNotFoundError:
            raise errors.NotFound(f"the backup is missing block {cid}") from None
        except OSError as error:
            if error.errno != errno.EIO:
                raise
            raise errors.Corrupt(f"{self._block_path(cid)} cannot be read: {error.strerror}") from None
        if not matches(cid.multihash, data):
            raise errors.Corrupt(f"{self._block_path(cid)} is damaged")
        return data

    def write(self, cid: CID, data: bytes | memoryview) -> None:
        """Write a block. Raises Corrupt if the data does not match the CID."""
        if not matches(cid.multihash, data):
            raise errors.Corrupt(f"the node sent wrong bytes for block {cid}")
        path = self._block_path(cid)
        os.makedirs(os.path.dirname(path), part_files.PRIVATE_MODE, exist_ok=True)
        with self._new_file(path, self._temp) as file:
            file.write(data)

    def block_files(self) -> Iterator[os.DirEntry[str]]:
        """Yield the directory entries of all block files."""
        for folder in self._block_folders():
            with os.scandir(folder) as entries:
                yield from (entry for entry in entries if _BLOCK.fullmatch(entry.name))

    def _block_folders(self) -> list[str]:
        return [os.path.join(self._blocks, it) for it in os.listdir(self._blocks) if re.fullmatch("[0-9a-f]{3}", it)]

    @staticmethod
    @contextlib.contextmanager
    def _new_file(path: str, temp_folder: str) -> Iterator[IO[bytes]]:
        """Create a file with mode 0600. It is renamed into place after the sync, so a visible file is complete."""
        fd, temp = tempfile.mkstemp(dir=temp_folder)
        try:
            with open(fd, "wb") as file:
                yield file
                file.flush()
                os.fsync(fd)
            os.replace(temp, path)
        except BaseException:
            _remove(temp)
            raise


def _remove(path: str) -> None:
    with contextlib.suppress(FileNotFoundError):
        os.unlink(path)
