"""Gets or updates a single file that is not encrypted, and publishes it atomically."""

import contextlib
import os
import stat
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cached_property

from p2pfs import errors
from p2pfs.client import part_files
from p2pfs.client.answers import Updated
from p2pfs.client.download.file_attributes import FileAttrs, saving
from p2pfs.client.download.get_file import fetch_into, fill_gaps, find_gaps
from p2pfs.client.download.get_options import GetOptions
from p2pfs.client.part_files import closing_fd
from p2pfs.client.rpc.calls import Calls
from p2pfs.client.rpc.deadline import Deadline
from p2pfs.client.tally import Tally
from p2pfs.local.node_files import is_of_node
from p2pfs.local.origin import Origin
from p2pfs.pins.verbs import Stat
from p2pfs.protocol import wire
lazy from p2pfs.client.download import matching_ranges
lazy from p2pfs.client.download.dir_blocks import RecentBlocks
lazy from p2pfs.client.download.reuse import old_version
lazy from p2pfs.client.download.reuse.old_version import OldVersion, Part, Rebuilder
lazy from p2pfs.formats.ipld.branch import BlockLoader
lazy from p2pfs.formats.ipld.tree_change import Change

_READ_FLAGS = os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC


@dataclass
class SingleFile:
    """A stored file. What only an update needs is imported late, so that a plain get starts sooner."""

    calls: Calls
    ref: str
    info: Stat
    attrs: FileAttrs
    deadline: Deadline
    tally: Tally

    def save(self, target: str, origin: Origin, options: GetOptions, old: OldVersion | None = None) -> None:
        """Download the file. The old version is `options.like`, or else `old`."""
        key, self.tally.size = str(self.info.cid), self.info.size
        with _open_like(options.like) as like, saving(target, key, origin, self.attrs, options.force) as fd:
            # A sparse or repetitive file takes fewer stored bytes than its size.
            part_files.check_space(part_files.part_path(target, key), target, min(self.info.size or 0, self.info.bytes))
            self._fill(fd, target, old if like is None else self._compare(like))
            try:
                self._verify_sha256(fd)
            except errors.Corrupt:
                os.ftruncate(fd, 0)
                raise

    def update(self, target: str, origin: Origin, options: GetOptions) -> Updated:
        """Replace `target` as `force` does, unless it has this content already."""
        part_files.check_target(target, "file", force=True)
        change: str | None = "changed" if os.path.lexists(target) else "added"
        with _open_target(target) as fd:
            old = None
            if fd is not None:
                st, old = os.fstat(fd), self._compare(fd, stops_early=options.dry_run or options.like is not None)
                # A change of mode or time would also reach the file's other names.
                if old.is_same and (st.st_nlink == 1 or self.attrs.matches(st)):
                    change = self._keep(fd, st, options.dry_run)
            if change in ("added", "changed") and not options.dry_run:
                self.save(target, origin, options._replace(force=change == "changed"), old)
        changes = [Change.of(change, [os.fsencode(os.path.basename(target))], "file")] if change else []
        counts = int(change == "added"), int(change in ("changed", "attributes")), int(change is None)
        return Updated(target, *counts, 0, 0, changes if options.dry_run else None)

    def _keep(self, fd: int, st: os.stat_result, dry_run: bool) -> str | None:
        """Give a file with the right content its stored mode and time. Return the change, if that is one."""
        self._verify_sha256(fd)
        if not dry_run:
            self.tally.add(st.st_size, True)
        if self.attrs.matches(st):
            return None
        if not dry_run:
            self.attrs.apply(fd)
            os.fsync(fd)
        return "attributes"

    @cached_property
    def _load(self) -> BlockLoader:
        return RecentBlocks(self.calls, self.deadline)

    def _compare(self, fd: int, stops_early: bool = False) -> OldVersion:
        parts = matching_ranges.block_ranges(self._load, self.info.cid, self.info.size or 0)
        return old_version.compare(fd, parts, self.deadline.wait_s, stops_early)

    def _fill(self, fd: int, target: str, old: OldVersion | None) -> None:
        calls, cid, size, deadline, count = self.calls, self.info.cid, self.info.size, self.deadline, self.tally.add
        gaps = None
        if old is not None:
            gaps = Rebuilder(calls, deadline, self._load).rebuild([Part(fd, cid, size, old)], count).get(fd)
        if calls.pool.is_local:
            fetch_into(calls, fd, cid, target, deadline, count)
        else:
            list(fill_gaps(calls, [gaps or find_gaps(calls, fd, cid, size, deadline, count)], deadline, count))

    def _verify_sha256(self, fd: int) -> None:
        """Raise Corrupt if the REF is a SHA-256, and the file has another."""
        if (sha256 := part_files.Sha256.from_ref(self.ref)) is None:
            return
        done = 0
        while piece := os.pread(fd, wire.MAX_PART, done):
            self.deadline.wait_s()
            sha256.update(piece)
            done += len(piece)
        sha256.check()


@contextlib.contextmanager
def _open_like(path: str | None) -> Iterator[int | None]:
    if path is not None and not stat.S_ISREG(os.stat(path).st_mode):
        raise errors.UsageError(f"{path} is not a regular file, so it cannot be the old version")
    if path is not None and is_of_node(os.fsencode(os.path.realpath(path))):
        raise errors.Refused(f"{path} belongs to a p2pfs node, so it cannot be the old version")
    with closing_fd(None if path is None else os.open(path, _READ_FLAGS)) as fd:
        yield fd


def _open_target(path: str) -> contextlib.AbstractContextManager[int | None]:
    """A symbolic link is replaced and not followed. So is a file that cannot be read."""
    with contextlib.suppress(OSError):
        return closing_fd(os.open(path, _READ_FLAGS | os.O_NOFOLLOW))
    return closing_fd(None)
