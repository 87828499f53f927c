"""Loads the user's encryption secrets, the key file and the passphrase. Neither leaves this process."""

import os
import stat
import sys
from collections.abc import Callable
lazy import getpass

from p2pfs import errors
from p2pfs.base.secret_permissions import is_mounted_secret
from p2pfs.client.part_files import local_errors, local_path
from p2pfs.client.settings import KEY_SOURCES, MAX_BYTES, Settings, read_settings
lazy from p2pfs.formats.crypt import keys
lazy from p2pfs.formats.crypt.keys import parse_key_file
lazy from p2pfs.formats.crypt.links import EncryptedLink

Passphrase = str | bytes | Callable[[], str | bytes]


class Secrets:
    """Loads each secret on first use and caches it."""

    def __init__(self, key_file: str | os.PathLike[str] | None, passphrase: Passphrase | None) -> None:
        self._key_file = key_file
        self._passphrase = passphrase
        self._settings: Settings | None = None
        self._secret: bytes | None = None
        self._last_key: tuple[bytes, int, bytes] | None = None

    @property
    def settings(self) -> Settings:
        """The settings from client.ini."""
        if self._settings is None:
            self._settings = read_settings()
        return self._settings

    def key_source(self, encrypt: bool | str | None) -> str | None:
        """Return a store's key source (one of KINDS), or None for no encryption. Raises UsageError, ConfigError."""
        if encrypt is None:
            encrypt = self.settings.encrypt == "always"
        if encrypt is True:
            return self.settings.key
        if encrypt is not False and encrypt not in KEY_SOURCES:
            raise errors.UsageError(f"encrypt = {encrypt!r}: give True, False or one of {', '.join(KEY_SOURCES)}")
        return encrypt or None

    def root_key(self, link: EncryptedLink) -> bytes:
        """Return the root key of a link. Raises what `key_file` and `passphrase` raise."""
        if link.kind == "link":
            return link.value
        if link.kind == "key-file":
            return keys.key_from_file(self.key_file(), link.value)
        # Cache the last key: derivation deliberately takes half a second and 128 MiB, and links are often reused.
        if self._last_key is None or self._last_key[:2] != (link.value, link.log_n):
            key = keys.key_from_passphrase(self.passphrase(), link.value, link.log_n)
            self._last_key = link.value, link.log_n, key
        return self._last_key[2]

    def key_file(self) -> bytes:
        """Return the key file's secret. Raises UsageError if unset, NotFound, or Refused for loose permissions."""
        if self._secret is None:
            path = self._key_file or self.settings.key_file
            if path is None:
                raise errors.UsageError(
                    "this requires a key file: name it with --key-file, or as key_file in client.ini; create one with "
                    "(umask 077; openssl rand -hex 32 > FILE)"
                )
            self._secret = read_key_file(local_path(path))
        return self._secret

    def passphrase(self) -> bytes:
        """Return the passphrase. Raises UsageError if there is none."""
        given = self._passphrase() if callable(self._passphrase) else self._passphrase
        if not given or not isinstance(given, (str, bytes)):
            raise errors.UsageError("this requires a passphrase: on a terminal, in a file, or in $P2PFS_PASSPHRASE")
        self._passphrase = given
        try:
            return given.encode("utf-8", "surrogateescape") if isinstance(given, str) else given
        except UnicodeEncodeError:
            raise errors.UsageError("the passphrase is not valid Unicode: it contains a lone surrogate") from None


def ask_passphrase(path: str | None, is_new: bool) -> str | bytes:
    """Read the passphrase from a file, the environment or the terminal. A new one is asked for twice."""
    if path is not None:
        return read_secret_file(path).removesuffix(b"\n")
    given = os.environ.get("P2PFS_PASSPHRASE")
    if given or not sys.stderr.isatty():
        return given or ""
    try:
        entered = getpass.getpass("passphrase: ")
        if is_new and getpass.getpass("again: ") != entered:
            raise errors.UsageError("the passphrases do not match; nothing was stored")
    except EOFError:  # Ctrl-D
        raise errors.UsageError("no passphrase was entered") from None
    return entered


def read_secret_file(path: str) -> bytes:
    """Read a secret file. Raises NotFound, or Refused (with the fix) if it is not private to its owner."""
    with local_errors(path), open(path, "rb", buffering=0) as file:
        st = os.fstat(file.fileno())
        is_shared = st.st_mode & 0o077 and not is_mounted_secret(file.fileno())
        if stat.S_ISDIR(st.st_mode) or is_shared or st.st_uid not in (os.geteuid(), 0):
            raise errors.Refused(f"{path}: it must be private to you; run chmod 600 {path}")
        data = b""
        while len(data) <= MAX_BYTES and (piece := file.read(MAX_BYTES + 1)):
            data += piece
    if len(data) > MAX_BYTES:
        raise errors.UsageError(f"{path}: over {MAX_BYTES} bytes; is it the right file?")
    return data


def read_key_file(path: str) -> bytes:
    """Return the 32-byte secret in a key file. Raises NotFound, Refused, UsageError."""
    try:
        return parse_key_file(read_secret_file(path))
    except errors.UsageError as error:
        raise errors.UsageError(f"{path}: {error}") from None
