"""Generates and stores the secret of a node that has none configured. S3 access keys cannot be decrypted without it."""

import json
import logging
import time
from pathlib import Path

from p2pfs import errors
from p2pfs.base.secret_permissions import require_private
from p2pfs.config import new_secret
from p2pfs.disks.datadir import write_atomically
from p2pfs.disks.json_checksum import add_checksum, has_valid_checksum
from p2pfs.disks.layout import QUARANTINE
from p2pfs.metadata_copy.disk_copy import OWN_SECRET, SECRET_COPY

log = logging.getLogger(__name__)


def load_own_secret(data_dir: Path) -> str:
    """Load the secret, or generate one if neither file exists. A missing or damaged file is restored from the other.

    Raises Refused if neither is usable, ConfigError if other users can read them, and NoSpace.
    """
    plain, copy = _read(data_dir / OWN_SECRET), _read(data_dir / SECRET_COPY)
    if plain is None and copy is None:
        secret = new_secret()
        write_atomically(data_dir / OWN_SECRET, _encode(secret))
        plain = _encode(secret)
    elif copy is not None and has_valid_checksum(copy):
        secret = str(json.loads(copy)["secret"])
    elif plain is not None and plain.isascii() and plain.strip():
        secret = plain.decode("ascii").strip()
    else:
        raise errors.Refused(
            f"{data_dir / OWN_SECRET} and {SECRET_COPY} are damaged; restore them, or move both away and make new S3 "
            "access keys"
        )
    if plain is not None and plain.strip() and plain != _encode(secret):
        _quarantine(data_dir / OWN_SECRET, plain)
    checksummed = add_checksum(json.dumps({"secret": secret}).encode("ascii")) + b"\n"
    for name, actual, expected in ((OWN_SECRET, plain, _encode(secret)), (SECRET_COPY, copy, checksummed)):
        if actual != expected:
            _restore(data_dir / name, expected, is_damaged=actual is not None or name == OWN_SECRET)
    return secret


def _encode(secret: str) -> bytes:
    return secret.encode("ascii") + b"\n"


def _read(path: Path) -> bytes | None:
    if not path.exists():
        return None
    require_private(path, "a secret")
    return path.read_bytes()


def _quarantine(path: Path, content: bytes) -> None:
    """Quarantine a differing file: it may not be damaged, but hold the right secret, restored by an operator."""
    target = path.parent / QUARANTINE / f"{path.name}.{int(time.time())}"
    target.parent.mkdir(mode=0o700, exist_ok=True)
    write_atomically(target, content)
    log.warning(
        "%s differs from %s, and is kept as %s; to use it, put it back and remove %s",
        path,
        SECRET_COPY,
        target,
        SECRET_COPY,
    )


def _restore(path: Path, content: bytes, is_damaged: bool) -> None:
    if is_damaged:
        log.warning("%s is missing or damaged: it is written again from the other copy", path)
    try:
        write_atomically(path, content)
    except errors.NoSpace as error:  # the other copy will do until the next start
        log.warning("%s", error)
