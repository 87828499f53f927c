"""Decides which local entries `get --update --delete` removes: only those that a store would have taken."""

import os
import stat
from collections.abc import Collection
from typing import NamedTuple

from p2pfs import errors
from p2pfs.formats.ipld.directory import check_name
from p2pfs.local.gitignore import IgnoreRules
from p2pfs.local.origin import Origin
from p2pfs.local.tree_walk import IGNORE_FILE, STORABLE_TYPES, read_ignore_file

_READ_FLAGS = os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC


class Reason(NamedTuple):
    """Why an entry stays. `kind` is that of a `SkippedEntry`."""

    text: str
    kind: str = "excluded"


UNKNOWN = Reason(
    "nothing says whether it was deleted or only left out when this was stored; --force deletes it", "unknown"
)
_LEFT_OUT = Reason("the store left it out")
_IGNORED = Reason("a local .p2pfsignore excludes it")
_BAD_RULES = Reason("the local .p2pfsignore cannot be read", "unknown")
_UNSTORABLE = Reason("it cannot be stored")
_MOUNTED = Reason("it is on another file system")


class Guard(NamedTuple):
    """The rules for the entries of one local directory."""

    origin: Origin
    device: int
    names: tuple[bytes, ...] = ()
    rules: IgnoreRules = IgnoreRules()
    """From the local ignore files, as they were before the update."""
    keeps_all: Reason | None = None

    def below(self, name: bytes, st: os.stat_result) -> Guard:
        """Return the guard of a subdirectory. Call `with_ignore_file` on it."""
        return self._replace(names=(*self.names, name), keeps_all=self._protects(name, st))

    def with_ignore_file(self, fd: int, entries: Collection[bytes]) -> Guard:
        """Add the patterns of the open directory, if it has any."""
        if IGNORE_FILE not in entries:
            return self
        try:
            patterns = read_ignore_file(os.open(IGNORE_FILE, _READ_FLAGS, dir_fd=fd), IGNORE_FILE)
        except (OSError, errors.P2pfsError):
            return self._replace(keeps_all=self.keeps_all or _BAD_RULES)
        return self._replace(rules=self.rules.descend(_path(self.names), patterns))

    def reason_to_keep(self, name: bytes, st: os.stat_result) -> Reason | None:
        """Return why an entry that the stored directory lacks must stay, or None if it was deleted there."""
        return self._protects(name, st) or (None if self.origin.knows_gaps else UNKNOWN)

    def _protects(self, name: bytes, st: os.stat_result) -> Reason | None:
        names, kind = (*self.names, name), stat.S_IFMT(st.st_mode)
        is_folder = kind == stat.S_IFDIR
        if self.keeps_all:
            return self.keeps_all
        if self.origin.was_left_out(names, is_folder):
            return _LEFT_OUT
        # Without its ignore file, the next update would delete what this one keeps.
        if name == IGNORE_FILE or self.rules.excludes(_path(names), is_folder):
            return _IGNORED
        # The disk may not have been mounted during the store, which then saw an empty directory.
        if is_folder and st.st_dev != self.device:
            return _MOUNTED
        if kind not in STORABLE_TYPES or (kind == stat.S_IFLNK and not self.origin.has_links):
            return _UNSTORABLE
        try:
            check_name(name)
        except errors.UsageError:
            return _UNSTORABLE
        return None


def _path(names: tuple[bytes, ...]) -> bytes:
    return b"/" + b"/".join(names)
