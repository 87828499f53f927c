"""The part of `restore` that gives a node's files to its user, whose number may differ on a new system."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

from p2pfs import errors
from p2pfs.setup.node_files import SECRET_FILE
from p2pfs.setup.service_user import Account
from p2pfs.store.datadir import FORMAT_FILE, LOCK_FILE, disk_errors
from p2pfs.store.disks.disk_identity import user_name
from p2pfs.store.disks.registry import MARKER_FILES
from p2pfs.store.metadata_copy.restore import is_unused


def usual_owner(data_dir: Path, owned: Path, may_give: bool) -> Account | None:
    """Return for whom root restores: the user who has `owned`, a file of the node. None means no switch.

    If `data_dir` is another user's, that user gets the disks. Unless `may_give`, this raises Refused instead.
    """
    with disk_errors(f"cannot use {data_dir}"):
        owner, previous = Account.owning(data_dir), Account.owning(owned)
        if owner.uid not in (0, previous.uid) and not may_give:
            raise errors.Refused(
                f"{data_dir} and the disks belong to different users. To give the disks to {user_name(owner.uid)}, "
                "run this as root with --yes; or name another directory"
            )
        if owner.uid == 0 and is_unused(data_dir):  # otherwise its node has run as root
            owner = previous
    return owner if os.geteuid() == 0 and owner.uid != 0 else None


def hand_over(owner: Account, data_dir: Path, disks: list[str]) -> Iterator[str]:
    """Give the directories to `owner`, and say which take time. Raises Refused, NoSpace."""
    for folder, marks in ((str(data_dir), (FORMAT_FILE,)), *((it, MARKER_FILES) for it in disks)):
        with disk_errors(f"cannot give {folder} to the user {user_name(owner.uid)}"):
            real = Path(folder).resolve()
            marked = [real / it for it in marks if os.path.lexists(real / it)]
            if old := {it.lstat().st_uid for it in marked} - {owner.uid}:
                yield f"Giving {folder} to the user {user_name(owner.uid)}."
                _change_tree(real, old, owner, marks)
            # The marks come last, so that an interrupted run is repeated.
            for path in (real, real / SECRET_FILE, real / LOCK_FILE, *marked):
                if os.path.lexists(path) and path.lstat().st_uid != owner.uid:
                    os.chown(path, *owner, follow_symlinks=False)


def _change_tree(top: Path, old_uids: set[int], owner: Account, marks: tuple[str, ...]) -> None:
    """Like `chown -R --from`, since a disk may have other users' files too. It follows no link."""
    def fail(error: OSError) -> None:
        raise error

    for folder, folders, files, fd in os.fwalk(top, onerror=fail):
        for name in (*folders, *files):
            is_mark = name in marks and Path(folder) == top
            if not is_mark and os.lstat(name, dir_fd=fd).st_uid in old_uids:
                os.chown(name, *owner, dir_fd=fd, follow_symlinks=False)
