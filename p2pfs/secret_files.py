"""Checks that files with keys or secrets are accessible only to their owner."""

from __future__ import annotations

import os
import shlex
import stat

from p2pfs import errors


def require_private(path: str | os.PathLike[str], description: str) -> None:
    """Raise ConfigError if the file is missing or accessible to group or others; the latter suggests a chmod command.

    `description` describes the content, such as "a secret". Only regular files are checked; a pipe is its creator's
    responsibility.
    """
    try:
        mode = os.stat(path).st_mode
    except OSError as error:
        raise errors.ConfigError(f"cannot read {os.fspath(path)}: {error.strerror}") from None
    if stat.S_ISREG(mode) and mode & 0o077:
        raise errors.ConfigError(
            f"{os.fspath(path)} holds {description} and others can use it (mode {stat.S_IMODE(mode):04o}): "
            f"chmod 600 {shlex.quote(os.fspath(path))}"
        )
