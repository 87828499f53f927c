"""Defines the user and directories of the system service, and switches to that user during setup."""

from __future__ import annotations

import os
import pwd
from collections.abc import Iterable
from pathlib import Path

UNIT = "p2pfs-node"
USER = "p2pfs"
CONFIG_DIR = "/etc/p2pfs"
KEYS_FOLDER = "keys"
"""The folder for master keys, beside a configuration file. The service can write nothing else in CONFIG_DIR."""
DATA_DIR = "/var/lib/p2pfs"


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


def switch_to_owner(owned: Path, given: Iterable[Path]) -> str:
    """If root works for the user who owns a directory, give that user the `given` paths that exist, and switch.

    Returns the user's name, or "" if there was no switch. Raises OSError.
    """
    info = owned.stat()
    if os.geteuid() != 0 or info.st_uid == 0:
        return ""
    for path in filter(os.path.lexists, given):
        os.chown(path, info.st_uid, info.st_gid, follow_symlinks=False)
    try:
        name = pwd.getpwuid(info.st_uid).pw_name
        os.initgroups(name, info.st_gid)
    except KeyError:
        name = str(info.st_uid)
        os.setgroups([])
    os.setgid(info.st_gid)
    os.setuid(info.st_uid)
    return name


def switch_to_service_user(file: Path) -> None:
    """Switch to the service's user if root is setting up the service's node, so that this user owns the files."""
    if not is_service_config(file) or os.geteuid() != 0 or not has_user():
        return
    user = pwd.getpwnam(USER)
    os.initgroups(USER, user.pw_gid)
    os.setgid(user.pw_gid)
    os.setuid(user.pw_uid)
    os.environ |= {"HOME": DATA_DIR, "XDG_DATA_HOME": os.path.dirname(DATA_DIR)}  # as in the unit file
