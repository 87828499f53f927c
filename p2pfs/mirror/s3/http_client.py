"""Sends signed GET and HEAD requests to one S3 server.

botocore only signs them. Its clients read the machine's configuration, follow redirects, drop the elements of a setting
that they do not know, and lose the order between versions and delete markers.
"""

import collections
import contextlib
import email.utils
import http.client
import math
import random
import re
import ssl
import time
from collections.abc import Callable, Mapping
from typing import Any
from urllib.parse import quote, urlencode, urlsplit
from xml.etree.ElementTree import Element

from p2pfs import errors
from p2pfs.net.tls_sockets import isolated
from p2pfs.s3_formats.error_codes import S3Error
from p2pfs.s3_formats.xml_documents import MAX_BYTES, read, value_at

CONNECT_S, STALL_S = 10.0, 60.0
MAX_FAILURES, MAX_THROTTLED = 5, 10
"""How often one request may fail in a transient way, and be throttled."""
MAX_WAIT_S = 120.0
"""A longer pause ends the round, so that `status` shows it."""
TRANSIENT = frozenset((408, 500, 502, 503, 504))
TRANSIENT_CODES = frozenset(("RequestTimeout", "RequestTimeoutException", "PriorRequestNotComplete"))
THROTTLING_CODES = frozenset((
    "SlowDown", "Throttling", "ThrottlingException", "ThrottledException", "RequestThrottled", "RequestLimitExceeded",
    "RequestThrottledException", "TooManyRequestsException", "BandwidthLimitExceeded",
))
MAX_ERROR_BYTES = 16 * 1024
INLINE_BYTES = 4096
"""Longer documents are parsed in a native thread."""
DEFAULT_REGION = "us-east-1"
REGION = re.compile(r"[A-Za-z0-9._-]{1,64}")
_BROKEN = OSError, http.client.HTTPException, ValueError
Strings = Mapping[str, str]


class Failed(errors.Refused):
    """One object or bucket cannot be read. The others may be."""

    def __init__(self, message: str, status: int = 0, code: str = "", region: str = "") -> None:
        super().__init__(message)
        self.status, self.code, self.region = status, code, region

    @property
    def is_throttled(self) -> bool:
        """Whether the server asks for fewer requests. With SlowDownRead, MinIO lacks the drives of one object."""
        return self.code in THROTTLING_CODES or (self.status in (429, 503) and self.code != "SlowDownRead")


UNREADABLE = Failed, S3Error, errors.Malformed
"""What this package raises for one object or bucket. For the server as a whole, it raises Unreachable."""


class Response:
    """A response whose body has yet to be read. It must be closed."""

    def __init__(self, connection: http.client.HTTPConnection, idle: list[http.client.HTTPConnection]) -> None:
        self._connection, self._idle, self._raw = connection, idle, connection.getresponse()
        self.status = self._raw.status
        self.headers: dict[str, str] = {}
        for name, value in ((name.lower(), value) for name, value in self._raw.getheaders()):
            self.headers[name] = f"{self.headers[name]},{value}" if name in self.headers else value

    def read_into(self, view: memoryview) -> int:
        """Read at least one byte, and return the count. Raises Failed."""
        try:
            if count := self._raw.readinto(view):
                return count
        except _BROKEN as error:
            raise Failed(f"the source's response broke off: {error}") from None
        raise Failed("the source's response broke off")

    def read_all(self, max_bytes: int) -> bytes:
        """Return the body. Raises Failed."""
        try:
            body = self._raw.read(max_bytes + 1)
        except _BROKEN as error:
            raise Failed(f"the source's response broke off: {error}") from None
        if len(body) > max_bytes or self._raw.length:
            raise Failed(f"the source's response broke off, or has over {max_bytes} bytes")
        return body

    def is_at_end(self) -> bool:
        """Return whether the body has no further byte, and read it if it has one. Raises Failed."""
        try:
            return not self._raw.read(1)
        except _BROKEN as error:
            raise Failed(f"the source's response broke off: {error}") from None

    def close(self) -> None:
        """Keep the connection for another request if the body was read."""
        is_read = self._raw.length == 0 or (self._raw.chunked and self._raw.isclosed())
        self._raw.close()
        if is_read and self._connection.sock:
            self._idle.append(self._connection)
        else:
            self._connection.close()


class Server:
    """An S3 server, addressed by path. Several greenlets may use it."""

    def __init__(self, url: str, credentials: Strings, run: Callable[..., Any]) -> None:
        """`run(fn, *args)` does long computations. This blocks on the disk. Raises UsageError, Refused."""
        self._scheme, self._host = _split(url)
        self.region = credentials.get("region", "")
        access_key, secret_key = credentials.get("access_key", ""), credentials.get("secret_key", "")
        if not all(re.fullmatch("[!-~]+", it) for it in (access_key, secret_key)):
            raise errors.UsageError("an S3 server needs an access key and its secret")
        if self.region and not REGION.fullmatch(self.region):
            raise errors.UsageError("a region has up to 64 letters, digits and . _ -")
        try:
            is_secure = self._scheme == "https"
            self._tls = isolated(ssl.create_default_context(cadata=credentials.get("ca"))) if is_secure else None
        except (ssl.SSLError, TypeError, ValueError):
            raise errors.UsageError("the CA bundle has no valid certificate in PEM format") from None
        self._sign = _signer(access_key, secret_key)
        self._idle: list[http.client.HTTPConnection] = []
        self._back_off = SharedBackOff()
        self.run = run
        self.is_minio = False
        """Whether a response has come from MinIO."""
        self.is_amazon = False

    def open(self, method: str, path: str, query: Mapping[str, str] = {}, headers: Mapping[str, str] = {}) -> Response:
        """Return a successful response for `BUCKET[/KEY]`. Transient errors and throttling are retried."""
        target = f"/{quote(path)}?{urlencode(query, quote_via=quote)}".removesuffix("?")
        failures = throttled = 0
        while failures < MAX_FAILURES and throttled < MAX_THROTTLED:
            pauses, asked_s = self._wait_for_turn(), 0.0
            try:
                response = self._send(method, target, headers, may_reuse=not failures + throttled)
            except _BROKEN as error:
                failure = Failed(f"{self._host} does not answer: {error}")
            else:
                self.is_minio |= _is_minio(response.headers)
                self.is_amazon |= response.headers.get("server") == "AmazonS3"
                if response.status in (200, 204, 206):
                    self._back_off.succeed(time.monotonic(), pauses)
                    return response
                with contextlib.closing(response):
                    failure, asked_s = _refusal(response), retry_after_s(response.headers)
            # This code may mean overload, or that one object is lost, which must not hold up the others.
            waits_alone = failure.code == "ServiceUnavailable" and asked_s <= MAX_BACK_OFF_S
            if failure.is_throttled and not waits_alone:
                throttled += 1
                self._back_off.throttle(time.monotonic(), pauses, asked_s, random.random())
            elif not failure.status or failure.status in TRANSIENT or failure.code in TRANSIENT_CODES:
                failures += 1
                least_s, base_s = (asked_s, THROTTLED_BASE_S) if waits_alone else (0.0, TRANSIENT_BASE_S)
                if failures < MAX_FAILURES:
                    time.sleep(least_s + back_off_s(base_s, failures, random.random()))
            else:
                self._back_off.succeed(time.monotonic(), pauses)
                raise failure
        if not path:
            raise errors.Unreachable(str(failure))
        with contextlib.suppress(Failed):  # a refusal shows that it is up
            self.open("GET", "").close()  # a server that is down must not fail each of its objects in turn
        raise failure

    def get(self, path: str, query: Mapping[str, str] = {}) -> bytes:
        """Return a document."""
        with contextlib.closing(self.open("GET", path, query)) as response:
            return response.read_all(MAX_BYTES)

    def parse(self, body: bytes, root: str) -> Element:
        """Parse a document with this root element."""
        element: Element = read(body, root) if len(body) <= INLINE_BYTES else self.run(read, body, root)
        return element

    def close(self) -> None:
        """Close the idle connections. Later requests open new ones."""
        while self._idle:
            self._idle.pop().close()

    def _wait_for_turn(self) -> int:
        """Return the number of pauses so far. Raises Unreachable."""
        while (paused_s := self._back_off.paused_until - time.monotonic()) <= MAX_WAIT_S:
            pauses = self._back_off.pauses
            if wait_s := self._back_off.reserve(time.monotonic()):
                time.sleep(wait_s)
            if pauses == self._back_off.pauses:
                return pauses
        raise errors.Unreachable(f"{self._host} is throttling requests, and asks to wait for {paused_s:.0f} s")

    def _send(self, method: str, target: str, headers: Strings, may_reuse: bool) -> Response:
        url = f"{self._scheme}://{self._host}{target}"
        signed = self._sign(method, url, {"Host": self._host, **headers}, self.region or DEFAULT_REGION)
        connection = self._idle.pop() if self._idle and may_reuse else self._connect()
        try:
            connection.request(method, target, headers=signed)
            return Response(connection, self._idle)
        except BaseException:
            connection.close()
            raise

    def _connect(self) -> http.client.HTTPConnection:
        connection = (
            http.client.HTTPSConnection(self._host, timeout=CONNECT_S, context=self._tls) if self._tls else
            http.client.HTTPConnection(self._host, timeout=CONNECT_S)
        )
        try:
            connection.connect()
        except ssl.SSLCertVerificationError as error:
            raise errors.IdentityRefused(
                f"the certificate of {self._host} is not trusted: {error.verify_message}; name a private CA with "
                "AWS_CA_BUNDLE or ca_bundle in the credentials file"
            ) from None
        connection.sock.settimeout(STALL_S)
        return connection


def _signer(access_key: str, secret_key: str) -> Callable[[str, str, Strings, str], Strings]:
    try:  # not at the top: urllib3 opens a socket, which gives gevent a hub, and the tests fork after their imports
        from botocore.auth import S3SigV4Auth
        from botocore.awsrequest import AWSRequest
        from botocore.credentials import Credentials
    except ImportError:
        raise errors.Refused("a mirror of an S3 server needs the extra s3 on each node: pip install botocore") from None

    def sign(method: str, url: str, headers: Strings, region: str) -> Strings:
        request = AWSRequest(method, url, headers)
        S3SigV4Auth(Credentials(access_key, secret_key), "s3", region).add_auth(request)
        return dict(request.headers.items())

    return sign


def _split(url: str) -> tuple[str, str]:
    with contextlib.suppress(ValueError):
        parts = urlsplit(url)
        if re.fullmatch(r"https?://[][A-Za-z0-9.:_-]+/?", url) and parts.hostname and parts.port != 0:
            return parts.scheme, parts.netloc.removesuffix(":443" if parts.scheme == "https" else ":80")
    raise errors.UsageError(  # it is not quoted, because it may contain a secret
        "the address of an S3 server is https://HOST[:PORT] or http://HOST[:PORT]; the key belongs in --credentials, "
        "and buckets follow as s3://BUCKET"
    )


def _is_minio(headers: Strings) -> bool:
    """A proxy may replace the server's name, but leaves MinIO's host ID, which is a SHA-256."""
    return headers.get("server", "").startswith("MinIO") or "x-minio-deployment-id" in headers or bool(
        re.fullmatch("[0-9a-f]{64}", headers.get("x-amz-id-2", ""))
    )


def _refusal(response: Response) -> Failed:
    code, message, region = response.headers.get("x-minio-error-code", "")[:200], "", ""
    with contextlib.suppress(*UNREADABLE):  # a response to HEAD, or a proxy's, has no such document
        root = read(response.read_all(MAX_ERROR_BYTES), "Error")
        code, message, region = (value_at(root, it)[:200] for it in ("Code", "Message", "Region"))
    if 300 <= response.status < 400:
        message = "redirects are not followed; use the address of the bucket's region"
    text = " ".join(f"the source answers {response.status} {code}".split()) + (f": {message}" if message else "")
    return Failed("".join(filter(str.isprintable, text)), response.status, code, region)


# --- backing off --------------------------------------------------------------------------------------
# Decides when the requests to one server may be sent. It takes the time and random numbers as arguments.
#
# This follows "Retry behavior" in the AWS SDKs and Tools Reference Guide: exponential back-off with full jitter, and as
# in its adaptive mode, one rate for all requests, which throttling lowers and success raises.

TRANSIENT_BASE_S, THROTTLED_BASE_S, MAX_BACK_OFF_S = 0.05, 1.0, 20.0
MAX_RETRY_AFTER_S = 900.0
"""So that one wrong header does not stop a mirror for good."""
MIN_RATE, DECREASE, INCREASE = 1.0, 0.7, 0.1
"""In requests a second. Throttling multiplies the rate by DECREASE, and each success adds INCREASE."""


def back_off_s(base_s: float, failures: int, jitter: float) -> float:
    """Return the pause after some failures in a row. `jitter` is random, from 0 to 1."""
    return jitter * min(MAX_BACK_OFF_S, base_s * (1 << min(failures - 1, 16)))


def retry_after_s(headers: Mapping[str, str]) -> float:
    """Return how long a response asks its client to wait, or 0. A date counts from the server's own clock."""
    asked, seconds = headers.get("retry-after", "").strip(), 0.0
    if re.fullmatch("[0-9]{1,12}", asked):
        seconds = int(asked)
    elif re.fullmatch("[0-9]{1,12}", milliseconds := headers.get("x-amz-retry-after", "")):
        seconds = int(milliseconds) / 1000
    else:
        try:
            until, now = map(email.utils.parsedate_to_datetime, (asked, headers.get("date", "")))
            seconds = (until - now).total_seconds()
        except (ValueError, TypeError, OverflowError):
            return 0.0
    return min(max(0.0, seconds), MAX_RETRY_AFTER_S)


class SharedBackOff:
    """Spaces out requests once the server has throttled one. Until then, none waits."""

    def __init__(self) -> None:
        self.pauses = 0
        """How often all requests were paused. A turn that was reserved before the last pause is void."""
        self.paused_until = -math.inf
        self._next_at = -math.inf
        self._rate = math.inf
        self._failures = 0
        self._successes = collections.deque[float]()
        """The times of those in the last second."""

    def reserve(self, now: float) -> float:
        """Take the next turn, and return the seconds until it."""
        at = max(now, self._next_at, self.paused_until)
        self._next_at = at + 1 / self._rate
        return at - now

    def succeed(self, now: float, pauses: int) -> None:
        """Note a response that was not throttled. `pauses` is that attribute when the request was sent."""
        self._successes.append(now)
        self._forget(now)
        if pauses == self.pauses:
            self._failures = 0
            self._rate += INCREASE

    def throttle(self, now: float, pauses: int, asked_s: float, jitter: float) -> None:
        """Note a throttled response. Those of requests that were in flight together count as one."""
        if pauses == self.pauses:
            if not self._failures:  # otherwise nothing was sent at the lower rate yet
                self._forget(now)
                self._rate = max(MIN_RATE, DECREASE * min(self._rate, len(self._successes)))
            self._failures += 1
            asked_s += back_off_s(THROTTLED_BASE_S, self._failures, jitter)
        elif now + asked_s <= self.paused_until:
            return
        self.pauses += 1
        self.paused_until, self._next_at = max(self.paused_until, now + asked_s), -math.inf

    def _forget(self, now: float) -> None:
        while self._successes and self._successes[0] < now - 1:
            self._successes.popleft()
