"""Reads the credentials for a mirror's source. The cluster keeps them, so the files are needed only once."""

from __future__ import annotations

import os

from p2pfs import errors

MAX_FILE_CHARS = 16 * 1024


def read_credentials(path: str, source: str, profile: str | None) -> dict[str, str]:
    """Return what a node needs to connect to this source. Raises UsageError."""
    if profile:
        raise errors.UsageError("a profile is for the credentials of an S3 server")
    try:
        return {name: _read(os.path.join(path, name)) for name in ("ca.pem", "cert.pem", "key.pem")}
    except OSError as error:
        raise errors.UsageError(
            f"{error.filename}: {error.strerror}; HOST:PORT needs the directory that `p2pfs-cli grant --role=mirror` "
            "made at the source, and the address of an S3 server begins with https:// or http://"
        ) from None


def read_secrets(path: str) -> list[str]:
    """Return the cluster secrets in a `secret_file` or an `own-secret`. Raises UsageError."""
    try:
        lines = _read(path).splitlines()
    except OSError as error:
        raise errors.UsageError(f"{path}: {error.strerror}") from None
    secrets = [line for line in map(str.strip, lines) if line and not line.startswith("#")]
    if not secrets or any(" " in it or not it.isprintable() for it in secrets):
        raise errors.UsageError(f"{path} is not a file with a cluster secret on each line")
    return secrets


def _read(path: str) -> str:
    with open(os.path.expanduser(path), encoding="utf-8-sig", errors="replace") as file:
        return file.read(MAX_FILE_CHARS)
