"""Reads PEM files as editors and shells save them, and hands them to OpenSSL, which takes only paths."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from typing import TYPE_CHECKING

from p2pfs import linux

if TYPE_CHECKING:
    import ssl

MAX_BYTES = 16 * 1024 * 1024
_NOT_ASCII = bytes((0, *range(128, 256)))

File = str | os.PathLike[str]


def normalize(data: bytes) -> bytes:
    """Return the plain form. PEM is ASCII, so dropping all else undoes UTF-16 and byte-order marks anywhere."""
    text = data.translate(None, _NOT_ASCII).replace(b"----------BEGIN ", b"-----\n-----BEGIN ")
    return b"".join(line.strip() + b"\n" for line in text.splitlines())


def read_file(path: File, max_bytes: int = MAX_BYTES) -> bytes:
    """Return a file in its plain form. Raises OSError."""
    with open(path, "rb") as file:
        return normalize(file.read(max_bytes))


@contextlib.contextmanager
def in_memory(data: bytes) -> Iterator[str]:
    """Yield the path of a file with this content that is never on a disk. Raises OSError."""
    with open(linux.memfd_create("pem"), "wb") as file:
        file.write(data)
        file.flush()
        yield f"/proc/self/fd/{file.fileno()}"


@contextlib.contextmanager
def plain_file(path: File) -> Iterator[File]:
    """Yield the path of a file's plain form. Most files have it already, and so need no /proc. Raises OSError."""
    with open(path, "rb") as file:
        data = file.read(MAX_BYTES)
    if (plain := normalize(data)) == data and os.path.isfile(path):
        yield path
    else:
        with in_memory(plain) as copy:
            yield copy


def trusting(ca_file: File | None) -> ssl.SSLContext:
    """Return a client's context that trusts `ca_file`, or else the system's authorities. Raises OSError."""
    import ssl  # the command line imports this module, and most commands need no TLS

    if not ca_file:
        return ssl.create_default_context()
    with plain_file(ca_file) as path:
        return ssl.create_default_context(cafile=path)


def load_chain(context: ssl.SSLContext, cert: File, key: File) -> None:
    """Load a certificate chain and its key. Raises OSError."""
    with plain_file(cert) as cert_path, plain_file(key) as key_path:
        # With an empty passphrase, an encrypted key is an error instead of a prompt on the daemon's terminal.
        context.load_cert_chain(cert_path, key_path, password="")
