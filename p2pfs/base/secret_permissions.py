"""Checks that files with keys or secrets are not accessible to other users."""

import os
import shlex
import stat

from p2pfs import errors


def require_private(path: str | os.PathLike[str], description: str) -> None:
    """Raise ConfigError, with the remedy, if the file is missing or accessible to other users.

    `description` describes the content, such as "a secret". Only regular files are checked; a pipe is its creator's
    responsibility.
    """
    name = os.fspath(path)
    try:
        st = os.stat(name)
        if not stat.S_ISREG(st.st_mode) or not st.st_mode & 0o077 or is_mounted_secret(name):
            return
        hint = "in Kubernetes, mount it with defaultMode 0440 and an fsGroup; else " if _is_read_only(name) else ""
    except OSError as error:
        raise errors.ConfigError(f"cannot read {name}: {error.strerror}") from None
    raise errors.ConfigError(
        f"{name} holds {description} and others can use it (mode {stat.S_IMODE(st.st_mode):04o}): "
        f"{hint}chmod 600 {shlex.quote(name)}"
    )


def is_mounted_secret(file: str | int) -> bool:
    """Return whether root lets only a group of this process read the file, on a read-only mount. Raises OSError.

    That is how Kubernetes hands a Secret to a pod that does not run as root, and no chmod can change it.
    """
    st = os.stat(file)
    is_for_us = st.st_uid == 0 and st.st_gid in (os.getegid(), *os.getgroups())
    return is_for_us and st.st_mode & 0o077 == stat.S_IRGRP and _is_read_only(file)


def _is_read_only(file: str | int) -> bool:
    return bool(os.statvfs(file).f_flag & os.ST_RDONLY)
