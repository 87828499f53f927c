"""Renames a local file that an update would otherwise copy and then delete."""

import contextlib
import errno
import itertools
import os
from collections.abc import Callable, Iterable, Iterator

from p2pfs.client.download.atomic_replace import READ_FLAGS, PathParts, exists, part_name
from p2pfs.client.download.file_attributes import FileAttrs
from p2pfs.client.download.get_directory import FileJob
from p2pfs.client.download.tree_updater import TreeUpdater
from p2pfs.client.part_files import closing_fd

_Access = tuple[int, int, int, int, dict[str, bytes]]
"""The type and mode, owner, group, number of names, and extended attributes of a file."""


class Mover:
    """Moves a file only if nothing but its times tells it from a verified copy. For one thread."""

    def __init__(self, updater: TreeUpdater, has_content: Callable[[FileJob, int, os.stat_result], bool]) -> None:
        """`has_content` verifies an open file of the right size."""
        self._updater, self._has_content = updater, has_content
        self._templates: dict[tuple[int | None, bool], _Access] = {}
        """What new files get in the current directory, by their stored mode and whether they are private."""

    def move(self, jobs: Iterable[FileJob]) -> Iterator[tuple[FileJob, bool]]:
        """Take new files whose sources may be deleted. Yield each, with whether it was moved or is still to copy."""
        updater = self._updater
        for (old_names, new_names), group in itertools.groupby(jobs, _folders):
            self._templates.clear()
            with contextlib.ExitStack() as stack:
                try:
                    old, new = (stack.enter_context(updater.folder(it)) for it in (old_names, new_names))
                except OSError:
                    yield from ((job, False) for job in group)
                    continue
                for job in group:
                    yield job, self._move(job, old, new)
                updater.syncs.add(new)
                updater.syncs.add(old)

    def _move(self, job: FileJob, old_folder: int, new_folder: int) -> bool:
        assert job.dest is not None and job.source is not None
        try:
            with closing_fd(os.open(job.source[-1], READ_FLAGS, dir_fd=old_folder)) as fd:
                assert fd is not None
                st = os.fstat(fd)
                is_like_copy = job.attrs.matches(st) and _access(fd, st) == self._template(job, new_folder)
                if not (is_like_copy and st.st_size == job.size and self._has_content(job, fd, st)):
                    return False
                # Hashing takes time, in which the file may have been written to or replaced.
                now = os.stat(job.source[-1], dir_fd=old_folder, follow_symlinks=False)
            if (now.st_ino, now.st_ctime_ns) != (st.st_ino, st.st_ctime_ns) or exists(job.dest.name, new_folder):
                return False
            os.rename(job.source[-1], job.dest.name, src_dir_fd=old_folder, dst_dir_fd=new_folder)
        except OSError:  # a copy may work, or says what is wrong
            return False
        self._updater.count_moved()
        return True

    def _template(self, job: FileJob, folder: int) -> _Access:
        """Create a file, since the umask, the directory's group and ACL, and the mount all decide what it gets."""
        assert job.dest is not None
        key = job.attrs.mode, (is_private := self._updater.is_private(job.dest, job.attrs))
        if key not in self._templates:
            name, flags = part_name(job.dest.name, "template"), os.O_RDONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
            fd = os.open(name, flags, 0o600 if is_private else 0o666, dir_fd=folder)
            try:
                FileAttrs(job.attrs.mode).apply(fd)
                self._templates[key] = _access(fd, os.fstat(fd))
            finally:
                os.close(fd)
                os.unlink(name, dir_fd=folder)
        return self._templates[key]


def _folders(job: FileJob) -> tuple[PathParts, PathParts]:
    assert job.source is not None
    return job.source[:-1], job.names[:-1]


def _access(fd: int, st: os.stat_result) -> _Access:
    try:
        names = os.listxattr(fd)
    except OSError as error:
        if error.errno != errno.EOPNOTSUPP:
            raise
        names = []
    return st.st_mode, st.st_uid, st.st_gid, st.st_nlink, {name: os.getxattr(fd, name) for name in names}
