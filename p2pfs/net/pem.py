"""Reads PEM files, and hands them to OpenSSL, which takes only paths."""

import contextlib
import errno
import os
import re
from collections.abc import Iterator
lazy import ssl

from p2pfs.base import linux
lazy from p2pfs.net.tls_sockets import isolated

MAX_BYTES = 16 * 1024 * 1024
_BEGIN_LINE = re.compile(r"^-----BEGIN [^-]+-----[ \t\r]*$", re.MULTILINE)

File = str | os.PathLike[str]


def read_file(path: File, max_bytes: int = MAX_BYTES) -> bytes:
    """Return a PEM file as ASCII, which is all that `ssl` takes as text. Raises OSError, also if it is not PEM."""
    # Only comments and a byte-order mark have other bytes.
    with open(path, encoding="ascii", errors="ignore", newline="") as file:
        text = file.read(max_bytes)
    if not _BEGIN_LINE.search(text):
        raise OSError(errno.EINVAL, "no line is a -----BEGIN header; save it as PEM, in UTF-8", os.fspath(path))
    return text.encode()


def checked(path: File) -> File:
    """Return the path of a PEM file. Raises OSError like `read_file`: OpenSSL would name neither file nor cause."""
    read_file(path)
    return path


@contextlib.contextmanager
def in_memory(data: bytes) -> Iterator[str]:
    """Yield the path of a file with this content that is never on a disk. Raises OSError."""
    with open(linux.memfd_create("pem"), "wb") as file:
        file.write(data)
        file.flush()
        yield f"/proc/self/fd/{file.fileno()}"


def trusting(ca_file: File | None) -> ssl.SSLContext:
    """Return a client's context that trusts `ca_file`, or else the system's authorities. Raises OSError."""
    return isolated(ssl.create_default_context(cafile=checked(ca_file) if ca_file else None))


def load_chain(context: ssl.SSLContext, cert: File, key: File) -> None:
    """Load a certificate chain and its key. Raises OSError."""
    # With an empty passphrase, an encrypted key is an error instead of a prompt on the daemon's terminal.
    context.load_cert_chain(checked(cert), checked(key), password="")
