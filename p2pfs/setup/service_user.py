"""Defines the user and directories of the system service, and switches to that user during setup."""

import contextlib
import os
import pwd
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

UNIT = "p2pfs-node"
USER = "p2pfs"
CONFIG_DIR = "/etc/p2pfs"
KEYS_FOLDER = "keys"
"""The folder for master keys, beside a configuration file. The service can write nothing else in CONFIG_DIR."""
DATA_DIR = "/var/lib/p2pfs"
ENVIRONMENT = {"HOME": DATA_DIR, "XDG_DATA_HOME": os.path.dirname(DATA_DIR)}
"""As in the unit file. The default of `[node] data_dir` depends on it."""
HIDDEN_DIRS = ("/home/", "/root/", "/run/user/", "/tmp/", "/var/tmp/")  # noqa: S108 - nothing is written there
"""Directories that ProtectHome and PrivateTmp hide from the service."""


def has_systemd() -> bool:
    """Return whether systemd runs this machine."""
    return os.path.isdir("/run/systemd/system")


def has_user() -> bool:
    """Return whether the service's user account exists."""
    try:
        pwd.getpwnam(USER)
    except KeyError:
        return False
    return True


def is_service_config(file: Path) -> bool:
    """Return whether a configuration file is in the service's configuration directory."""
    return str(file.parent) == CONFIG_DIR


class Account(NamedTuple):
    """The user and group that a node runs as."""

    uid: int
    gid: int

    @classmethod
    def of_service(cls) -> Account:
        """Return the service's. Raises KeyError unless `has_user`."""
        user = pwd.getpwnam(USER)
        return cls(user.pw_uid, user.pw_gid)

    @classmethod
    def owning(cls, path: Path) -> Account:
        """Return the owner of a file. Raises OSError."""
        info = path.stat()
        return cls(info.st_uid, info.st_gid)


@contextlib.contextmanager
def acting_as(account: Account | None) -> Iterator[None]:
    """Let root create files as that user, and be root again afterwards, to start the service."""
    if account is None:
        yield
        return
    gid, groups = os.getegid(), os.getgroups()
    try:
        os.initgroups(pwd.getpwuid(account.uid).pw_name, account.gid)
    except KeyError:
        os.setgroups([])
    os.setegid(account.gid)
    os.seteuid(account.uid)
    try:
        yield
    finally:
        os.seteuid(0)
        os.setegid(gid)
        os.setgroups(groups)


def switch_to_service_user(file: Path) -> None:
    """Switch to the service's user if root is setting up the service's node, so that this user owns the files."""
    if not is_service_config(file) or os.geteuid() != 0 or not has_user():
        return
    user = pwd.getpwnam(USER)
    os.initgroups(USER, user.pw_gid)
    os.setgid(user.pw_gid)
    os.setuid(user.pw_uid)
    os.environ |= ENVIRONMENT
