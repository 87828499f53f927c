"""Reads verified blocks from the disks, or the data directory, of another node. It never writes to them."""

from __future__ import annotations

import contextlib
import functools
import os
import shutil
from collections.abc import Callable, Iterator, Sequence
from typing import TypeVar

from p2pfs import errors
from p2pfs.disks import layout
from p2pfs.disks.datadir import disk_errors
from p2pfs.disks.index.pack_index import PackIndex
from p2pfs.disks.migrate import write_ahead_log
from p2pfs.disks.packs.pack_store import PackStore
from p2pfs.disks.packs.records import Host
from p2pfs.disks.set.disk_queue import DiskQueue, DiskStalled
from p2pfs.formats.ipld.multihash import Multihash, matches
from p2pfs.protocol.wire import MAX_BLOCK

T = TypeVar("T")

TIMEOUT_S = 60.0
"""Long enough for a failing disk to give up on a sector."""


class ForeignDisks:
    """Some directories with blocks. Methods block, and raise DeadlinePassed if a disk hangs."""

    def __init__(self, paths: Sequence[str], scratch: str) -> None:
        """The blocks in their write-ahead logs and the indexes of their packs go to `scratch`, a directory for
        this object alone.

        Raises NotFound, Refused, NoSpace.
        """
        self._paths = paths
        self._queue = DiskQueue("foreign disks", TIMEOUT_S)
        self.scratch = scratch
        self._packs: list[tuple[PackStore, PackIndex]] = []
        self.close()  # a crash may have left it
        with disk_errors(f"cannot write to {scratch}"):
            os.mkdir(scratch, 0o700)
        try:
            for path in paths:
                self._run(functools.partial(_check_readable, path))
                for log in self._run(functools.partial(_logs, path)):
                    max_bytes = write_ahead_log.MAX_BYTES + MAX_BLOCK
                    self._extract(self._run(functools.partial(_read, log, max_bytes)) or b"")
                self._packs.append(self._open_packs(path))
        except BaseException:
            self.close()
            raise

    def _open_packs(self, path: str) -> tuple[PackStore, PackIndex]:
        index = PackIndex(os.path.join(self.scratch, f"{len(self._packs)}.sqlite"), None, is_empty=True)
        return PackStore(path, index, Host()), index

    def index_packs(self) -> Iterator[object]:
        """Read all packs once, which must precede `read`. Yields after each step."""
        for packs, _ in self._packs:
            steps = packs.rebuild_index()
            while step := self._run(functools.partial(next, steps, None)):
                yield step

    def close(self) -> None:
        """Delete the extracted blocks and the indexes."""
        for _, index in self._packs:
            index.close(None)
        shutil.rmtree(self.scratch, ignore_errors=True)

    def read(self, block: Multihash) -> bytes:
        """Return the first intact copy. Raises NotFound, and Corrupt if there are only damaged ones."""
        name = layout.block_name(block)
        places = [(path, *it) for path in self._paths for it in ((layout.BLOCKS, name[:3]), (layout.INCOMING,))]
        is_damaged = False
        for packs, _ in self._packs:
            try:
                if (packed := self._run(functools.partial(packs.read, block))) is not None:
                    return bytes(packed)
            except errors.Corrupt:
                is_damaged = True
        for place in (*places, (self.scratch,)):
            data = self._run(functools.partial(_read, os.path.join(*place, name), MAX_BLOCK))
            if data is not None and matches(block, memoryview(data)):
                return data
            is_damaged |= data is not None
        raise errors.Corrupt(f"the block {name} is damaged") if is_damaged else errors.NotFound(f"no block {name}")

    def _extract(self, log: bytes) -> None:
        with disk_errors(f"cannot write to {self.scratch}"):
            for block, data in write_ahead_log.records(memoryview(log)):
                with open(os.path.join(self.scratch, layout.block_name(block)), "wb") as file:
                    file.write(data)

    def _run(self, call: Callable[[], T]) -> T:
        try:
            return self._queue.submit(call).result()
        except DiskStalled:
            raise errors.DeadlinePassed(f"a disk has not responded for {TIMEOUT_S:g} s; see `dmesg`") from None


def _check_readable(path: str) -> None:
    try:
        os.scandir(os.path.join(path, layout.BLOCKS)).close()
    except (FileNotFoundError, NotADirectoryError):
        raise errors.NotFound(
            f"there is no directory {layout.BLOCKS!r} in {path!r} on this node's machine; is the disk mounted there?"
        ) from None
    except OSError as error:
        raise errors.Refused(f"the node's user cannot read {path!r}: {error.strerror}") from None


def _logs(path: str) -> list[str]:
    with contextlib.suppress(OSError):
        return write_ahead_log.logs(path)
    return []


def _read(path: str, limit: int) -> bytes | None:
    """Return the start of a file, None if there is none, and nothing if it cannot be read."""
    try:
        with open(path, "rb", opener=lambda name, flags: os.open(name, flags | os.O_NONBLOCK)) as file:
            return file.read(limit) or b""
    except (FileNotFoundError, NotADirectoryError):
        return None
    except PermissionError as error:
        raise errors.Refused(f"the node's user cannot read {path!r}: {error.strerror}") from None
    except OSError:
        return b""
