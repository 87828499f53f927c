"""Encrypts exported master keys, or a recovery kit, with a passphrase: scrypt and AES-256-GCM, in two lines.

    p2pfs encrypted master keys 1 LOG_N SALT NONCE      the last two are hex; the line is authenticated
    BASE64                                              the ciphertext with its tag
"""

import base64
import os
import re

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from p2pfs import errors
from p2pfs.formats.crypt import keys

HEADER = b"p2pfs encrypted master keys"
_NONCE_BYTES = 12
_PARAMETERS = rb" 1 ([0-9]{1,2}) ([0-9a-f]{32}) ([0-9a-f]{24})"


def is_encrypted(data: bytes, header: bytes = HEADER) -> bool:
    """Return whether an export needs a passphrase."""
    return header in data[:64]


def encrypt(text: bytes, passphrase: bytes, header: bytes = HEADER) -> bytes:
    """Return the encrypted form of an export."""
    salt, nonce = os.urandom(keys.ROOT_SALT_BYTES), os.urandom(_NONCE_BYTES)
    first = b"%s 1 %d %s %s" % (header, keys.SCRYPT_LOG_N, salt.hex().encode(), nonce.hex().encode())
    cipher = AESGCM(keys.key_from_passphrase(passphrase, salt, keys.SCRYPT_LOG_N))
    return b"%s\n%s\n" % (first, base64.b64encode(cipher.encrypt(nonce, text, first)))


def decrypt(data: bytes, passphrase: bytes, header: bytes = HEADER) -> bytes:
    """Return the text of an encrypted export. Raises Corrupt, also for a wrong passphrase."""
    match = re.search(header + _PARAMETERS, data[:256])
    if match is None or not keys.MIN_SCRYPT_LOG_N <= int(match[1]) <= keys.MAX_SCRYPT_LOG_N:
        raise errors.Corrupt("the first line of the export is damaged, or a newer version of p2pfs wrote it")
    cipher = AESGCM(keys.key_from_passphrase(passphrase, bytes.fromhex(match[2].decode()), int(match[1])))
    try:
        return cipher.decrypt(bytes.fromhex(match[3].decode()), base64.b64decode(data[match.end() :]), match[0])
    except (InvalidTag, ValueError):
        raise errors.Corrupt("the passphrase is wrong, or the export is damaged") from None
