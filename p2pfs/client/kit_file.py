"""Reads a recovery kit from a file."""

import os
from collections.abc import Callable

from p2pfs import errors
from p2pfs.backup import recovery_kit
from p2pfs.backup.recovery_kit import ENCRYPTED_HEADER, Kit
from p2pfs.client.part_files import local_errors
from p2pfs.formats.crypt import key_export


def is_kit(path: str) -> bool:
    """Return whether a file begins like a kit. A pipe, which can be read only once, counts as none."""
    if not os.path.isfile(path):
        return False
    with local_errors(path), open(path, "rb") as file:
        start = file.read(200)
    return key_export.is_encrypted(start, ENCRYPTED_HEADER) or recovery_kit.FORMAT.encode() in start


def read_kit(path: str, passphrase: Callable[[], bytes]) -> Kit:
    """`passphrase` is called if the kit is encrypted. Raises NotFound, Refused, and Corrupt, also for a wrong one."""
    with local_errors(path), open(path, "rb") as file:
        data = file.read(2 * recovery_kit.MAX_BYTES)  # encryption adds a third
    try:
        if key_export.is_encrypted(data, ENCRYPTED_HEADER):
            data = key_export.decrypt(data, passphrase(), ENCRYPTED_HEADER)
        return recovery_kit.parse(data)
    except errors.Corrupt as error:
        raise errors.Corrupt(f"{path}: {error}") from None
