"""Defines the user and directories of the system service, and switches to that user during setup."""

from __future__ import annotations

import os
import pwd
from pathlib import Path

UNIT = "p2pfs-node"
USER = "p2pfs"
CONFIG_DIR = "/etc/p2pfs"
KEYS_FOLDER = "keys"
"""The folder for master keys, beside a configuration file. The service can write nothing else in CONFIG_DIR."""
DATA_DIR = "/var/lib/p2pfs"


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


def switch_to_owner(owned: Path, folder: Path) -> None:
    """If root works for the user who owns a directory, give `folder` to that user, and switch. Raises OSError."""
    info = owned.stat()
    if os.geteuid() == 0 and info.st_uid != 0:
        os.chown(folder, info.st_uid, info.st_gid)
        os.setgroups([])
        os.setgid(info.st_gid)
        os.setuid(info.st_uid)


def switch_to_service_user(file: Path) -> None:
    """Switch to the service's user if root is setting up the service's node, so that this user owns the files."""
    if not is_service_config(file) or os.geteuid() != 0 or not has_user():
        return
    user = pwd.getpwnam(USER)
    os.initgroups(USER, user.pw_gid)
    os.setgid(user.pw_gid)
    os.setuid(user.pw_uid)
    os.environ |= {"HOME": DATA_DIR, "XDG_DATA_HOME": os.path.dirname(DATA_DIR)}  # as in the unit file
