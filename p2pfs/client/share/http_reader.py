"""Reads files and listings from the untrusted server of a share link, over one connection."""

import contextlib
import http.client
import os
import re
import socket
import ssl
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import NamedTuple
from urllib.parse import quote, unquote, urlencode, urlsplit

from p2pfs import errors
from p2pfs.access import https_trust
from p2pfs.access.https_trust import fingerprint
from p2pfs.client.rpc.deadline import Deadline
from p2pfs.client.share import URL_PATTERN
from p2pfs.net.tls_sockets import isolated
from p2pfs.shares import share_links, share_transfer
from p2pfs.shares.share_transfer import Batch, Head

RETRY_PAUSES_S = (0.0, 0.5, 2.0)
"""The pauses after successive failures without progress. The first is often just an idle connection that was closed."""
OUTAGE_S = 30.0
"""A server that has answered before is tried for this long, so that a download outlasts its restart."""
_JSON = {"Content-Type": "application/json"}
_NO_POST = (403, 405, 413, 501)

Read = Callable[[int], bytes]


class Url(NamedTuple):
    """The parts of a share link."""

    is_tls: bool
    host: str
    port: int
    root: str
    """Ends with the secret, and is percent-encoded."""
    path: str


def parse_url(link: str) -> Url:
    """Raises UsageError, which does not repeat the link."""
    with contextlib.suppress(ValueError):
        if (match := re.fullmatch(URL_PATTERN, link.strip())) and match[2].isprintable():
            is_tls, address = match[1].lower() == "https", urlsplit(f"//{match[2]}")
            host = (address.hostname or "").encode("idna").decode()
            if re.fullmatch(r"[\w.:%-]+", host) and address.username is None:
                path = unquote(match[4] or "", errors="surrogateescape")
                return Url(is_tls, host, address.port or (443 if is_tls else 80), quote(match[3], "/%"), path)
    raise errors.UsageError("the share link has an invalid address; expected http[s]://HOST[:PORT]/share/...")


def raise_if_expired(error: errors.NotFound) -> None:
    """Raise the error if the whole link has ended, and not only one path is missing."""
    if str(error) == str(share_links.invalid_link()):
        raise error


def changed(path: str) -> errors.Refused:
    """Return the error for a file that is no longer the one that was listed, or begun."""
    return errors.Refused(f"{path[:255]!r} changed during the download; get it again")


class Remote:
    """The server of a link.

    Methods raise NotFound, Refused, Unsupported, and after retries Corrupt, Unavailable and Unreachable.
    """

    def __init__(self, link: str, deadline: Deadline) -> None:
        self.url = url = parse_url(link)
        self.received_bytes = 0
        self.has_batches = False
        """Whether the server has said that it takes batches, and nothing on the way has refused one."""
        self._deadline = deadline
        self._failures = 0
        self._failing_since = 0.0
        self._connection = (
            LinkConnection(url.host, url.port, link.strip().partition(https_trust.FRAGMENT)[2])
            if url.is_tls else http.client.HTTPConnection(url.host, url.port)
        )

    def close(self) -> None:
        """Close the connection."""
        self._connection.close()

    def open(self) -> Head:
        """Describe what the link names. A folder's entries may be left out."""
        head = self.head(self.url.path, batches="")
        self.has_batches = head.has_batches
        return head

    def head(self, path: str, **query: str) -> Head:
        """Describe a file, or return a page of a folder."""
        while True:
            with self._attempt(), self._request(path, None, stop=0, **query) as read:
                return share_transfer.read_head(read)

    def digests(self, path: str, size: int) -> tuple[Head, list[bytes]]:
        """Return the digest of each piece of a file that was listed with this size."""
        while True:
            with self._attempt(), self._request(path, None, have=size) as read:
                head = share_transfer.read_head(read)
                if head.size != size:
                    raise changed(path)
                return head, [read(share_transfer.DIGEST_BYTES) for _ in share_transfer.spans(0, size)]

    def post[T](self, path: str, make: Callable[[], Batch], parse: Callable[[Read], Iterator[T]]) -> Iterator[T]:
        """Send a batch, and yield what `parse` makes of the response. After a failure, `make` must ask for the rest.

        It returns an empty batch when nothing is left.
        """
        while any(batch := make()):
            with self._attempt(), self._request(path, share_transfer.encode_record(batch)) as read:
                for item in parse(read):
                    self._failures = 0
                    yield item

    def pieces(
        self, path: str, start: int = 0, stop: int | None = None, part: int | None = None,
        on_head: Callable[[Head], object] = bool,
    ) -> Iterator[bytes]:
        """Yield a verified range of one version of a file.

        Pieces are taken from the open file `part` for as long as they match the server's digests. So a resumed download
        needs no record of where its bytes came from. `on_head` is called before any piece.
        """
        have, version = 0 if part is None else os.fstat(part).st_size, None
        while True:
            with self._attempt(), self._request(path, None, start=start, stop=stop, have=have) as read:
                head = share_transfer.read_head(read)
                if head.size is None:
                    raise errors.UsageError(f"{head.name[:255]!r} is a folder, not a file; get it with -o PATH")
                if version not in (None, head.version):
                    raise changed(head.name)
                version = head.version
                on_head(head)
                for offset, length in share_transfer.spans(start, head.size if stop is None else min(stop, head.size)):
                    if part is not None and offset + length <= have:
                        data = os.pread(part, length, offset)
                        if read(share_transfer.DIGEST_BYTES) != share_transfer.digest(offset, data):
                            have = 0
                            break
                    else:
                        data = share_transfer.read_piece(read, offset, length)
                    start, self._failures = offset + length, 0
                    yield data
                else:
                    return

    @contextlib.contextmanager
    def _attempt(self) -> Iterator[None]:
        """Suppress a failure that deserves another try."""
        try:
            yield
            self._failures = 0
        except (errors.Corrupt, errors.Unavailable, errors.Unreachable) as error:
            if not self._failures:
                self._failing_since = time.monotonic()
            patience_s = OUTAGE_S if self.received_bytes and not isinstance(error, errors.Corrupt) else 0
            if self._failures >= len(RETRY_PAUSES_S) and time.monotonic() - self._failing_since >= patience_s:
                raise type(error)(f"{self.url.host}:{self.url.port}: {error}") from None
            time.sleep(self._deadline.wait_s(RETRY_PAUSES_S[min(self._failures, len(RETRY_PAUSES_S) - 1)]))
            self._failures += 1

    @contextlib.contextmanager
    def _request(self, path: str, body: bytes | None, **query: int | str | None) -> Iterator[Read]:
        """Yield a function that reads exactly so many bytes of the response."""
        given = urlencode({name: it for name, it in query.items() if it is not None}, errors="surrogateescape")
        url = f"{self.url.root}/{quote(path, errors='surrogateescape')}?transfer&{given}"
        connection, response, is_read = self._connection, None, False
        try:
            with self._network():
                connection.request("POST" if body else "GET", url, body, _JSON if body else {})
                response = connection.getresponse()
                if body and response.status in _NO_POST:
                    self.has_batches = False
                    raise errors.Unsupported(f"the link's server or its proxy refuses batches (HTTP {response.status})")
                _check_status(response)
            yield partial(self._read, response)
            with self._network():
                is_read = not response.read1(1) if response.chunked else response.length == 0
        finally:
            if not is_read:  # the rest may be endless
                connection.close()
            if response is not None:
                response.close()

    def _read(self, response: http.client.HTTPResponse, count: int) -> bytes:
        chunks = []
        self.received_bytes += count
        while count:  # one wait at a time, so that a trickle cannot outlast the deadline
            with self._network():
                chunks.append(response.read1(count))
            if not chunks[-1]:
                raise errors.Unreachable("the connection closed in the middle of a response")
            count -= len(chunks[-1])
        return b"".join(chunks)

    @contextlib.contextmanager
    def _network(self) -> Iterator[None]:
        """Limit the waits, and replace errors, whose texts may quote the server or the link."""
        self._connection.timeout = self._deadline.wait_s()
        try:
            if self._connection.sock is not None:
                self._connection.sock.settimeout(self._connection.timeout)
            yield
        except ssl.SSLCertVerificationError as error:
            raise errors.IdentityRefused(
                f"{self.url.host} is not trusted: {error.verify_message}; for a private CA, set SSL_CERT_FILE"
            ) from None
        except OSError as error:
            self._deadline.wait_s()
            raise errors.Unreachable(error.strerror or "no response") from None
        except (http.client.HTTPException, ValueError):
            raise errors.Unreachable("the response is incomplete, or is not HTTP") from None


def _check_status(response: http.client.HTTPResponse) -> None:
    status = response.status
    if status == 200 and response.headers.get_content_type() == share_transfer.CONTENT_TYPE:
        return
    if status in (414, 431):  # one path that is too long for a request must not end a whole download
        raise share_links.no_such_file()
    if status == 404:
        text = response.read(1024).decode("latin-1").strip()
        for error in (share_links.invalid_link(), share_links.no_such_file()):
            if text == str(error):
                raise error
    if status in (200, 404) or response.headers.get("Location", "").startswith("./"):
        raise errors.Unsupported("the link's server is an older p2pfs, or is not p2pfs; try a browser or curl")
    if status == 429 or status >= 500:
        kind = errors.Unavailable if status == 503 else errors.Unreachable
        raise kind(f"the files cannot be read now (HTTP {status}); try again later")
    hint = "; redirects are not followed, so give the address that a browser ends at" if status // 100 == 3 else ""
    raise errors.Refused(f"the link's server answered with HTTP {status}{hint}")


def read(link: str, offset: int, length: int | None, deadline: Deadline) -> Iterator[bytes]:
    """Yield a verified range of a shared file."""
    with contextlib.closing(Remote(link, deadline)) as remote:
        yield from remote.pieces(remote.url.path, offset, None if length is None else offset + length)


class LinkConnection(http.client.HTTPSConnection):
    """Trusts the system's authorities, and the one with the link's fingerprint."""

    def __init__(self, host: str, port: int, ca_fingerprint: str) -> None:
        self._trust, self._missing = isolated(ssl.create_default_context()), ca_fingerprint
        super().__init__(host, port, context=self._trust)

    def connect(self) -> None:
        """Connect, and verify the server as usual. Raises OSError."""
        if self._missing:
            for certificate in self._chain():
                if fingerprint(certificate) == self._missing:
                    self._trust.load_verify_locations(cadata=certificate)
            self._missing = ""
        super().connect()

    def _chain(self) -> list[bytes]:
        """Return the certificates that the server presents, unverified. Nothing is sent on this connection."""
        context = isolated(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        with (
            socket.create_connection((self.host, self.port), self.timeout) as plain,
            context.wrap_socket(plain, server_hostname=self.host) as sock,
        ):
            return list(sock.get_unverified_chain())
