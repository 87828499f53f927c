"""Streams an upload's request body, verifies its digest, and evaluates preconditions on the target name."""

import base64
import binascii
import contextlib
import hashlib
import re
from collections.abc import Callable

from werkzeug.wrappers import Request

from p2pfs import errors
from p2pfs.catalog.history import NONE
from p2pfs.formats.version_refs import PIN_SCHEME
from p2pfs.gateway.common.node_client import NodeClient
from p2pfs.gateway.http.body import Body, Decoder, gather
from p2pfs.gateway.http.conditional import ConditionFailed, Validators, failed_precondition
from p2pfs.gateway.http.threads_and_buffers import compute
from p2pfs.net.pacing.sending import Chunks
from p2pfs.pins.batch_verbs import LOOKUP, Paths
from p2pfs.protocol import wire

DIGEST = re.compile(r"(?:^|[,\s])sha-256=:([0-9A-Za-z+/]{43}=):", re.IGNORECASE)
"""Matches the SHA-256 entry in `Content-Digest` and `Repr-Digest` (RFC 9530)."""


class UploadBody:
    """A request body as a file object.

    EOF is reported only after all checks pass. A store that never reaches EOF creates no pin.
    """

    def __init__(
        self, body: Body, sha256: str | None = None, check: Callable[[], None] = lambda: None,
        content: Decoder | None = None,
    ) -> None:
        """`check` runs at EOF and raises if a precondition fails. `content` decodes the body if it has extra framing.
        """
        self._input = body
        self._content = content or self._input
        self._expected_sha256 = sha256
        self._digest = hashlib.sha256()
        self.check = check

    def read(self, size: int) -> bytes:
        """Read up to `size` bytes; b"" at EOF. Raises Interrupted on a disconnect and Corrupt on a SHA-256 mismatch."""
        try:
            self._record(data := self._input.read(size, self._content))
        except (OSError, ValueError) as error:
            raise self._interrupted(error) from None
        return data

    def _record(self, data: bytes | memoryview) -> None:
        self._input.confirm_sender()
        if not data:
            self._finish()
        elif self._expected_sha256 is not None:
            compute(len(data), self._digest.update, data)

    def _interrupted(self, cause: Exception) -> errors.Interrupted:
        self._input.abandon()
        return errors.Interrupted(f"the body ended early, nothing was stored: {cause}")

    def read_all(self, on_arrival: Callable[[], object] = bool) -> bytes:
        """Read a body of up to one block with `gather`. Raises the same errors as `read`, and Busy."""
        return gather(self.read, wire.MAX_BLOCK + 1, on_arrival)

    def keeping_alive(self, keepalive: Callable[[], None]) -> contextlib.AbstractContextManager[None]:
        """In the `with` block, a read that waits for the client calls `keepalive` periodically."""
        return self._input.calling_while_idle(keepalive)

    def chunks(self, keepalive: Callable[[], None]) -> Chunks:
        """Yield the body as it arrives, calling `keepalive` while it does not. Raises like `read`.

        The chunks of a fast client end where leaves do, so that the node has nothing to keep between them.
        """
        offset = 0
        try:
            with self.keeping_alive(keepalive):
                while True:
                    with self._input.piece(wire.MAX_BLOCK - offset % wire.MAX_BLOCK, self._content) as data:
                        self._record(data)
                        if not data:
                            return
                        offset += len(data)
                        yield data
                    del data  # the next one may take long to arrive
        except (OSError, ValueError) as error:
            raise self._interrupted(error) from None

    def _finish(self) -> None:
        if self._expected_sha256 is not None and (actual := self._digest.hexdigest()) != self._expected_sha256:
            raise errors.Corrupt(f"the body has the SHA-256 {actual}, not {self._expected_sha256}; nothing was stored")
        self.check()


def check_plain_body(request: Request) -> None:
    """Raise UsageError unless the request has a body that is the whole file, without a form or an encoding."""
    headers = request.headers
    if "Content-Length" not in headers and "Transfer-Encoding" not in headers:
        raise errors.UsageError("the request has no body; curl -T FILE sends one")
    if (request.mimetype or "").startswith("multipart/"):
        raise errors.UsageError("send the file itself as the body (curl -T FILE), not a multipart form")
    if headers.get("Content-Encoding", "identity") != "identity" or "Content-Range" in headers:
        raise errors.UsageError("send the whole file without Content-Encoding: the body is stored as is")


def expected_sha256(request: Request, from_query: str | None) -> str | None:
    """Return the expected SHA-256 in hex, from the parameter or a header. Raises UsageError if they disagree."""
    digests = {from_query.lower()} if from_query else set()
    for name in ("Content-Digest", "Repr-Digest"):
        for digest in DIGEST.findall(request.headers.get(name, "")):
            with contextlib.suppress(binascii.Error):
                digests.add(base64.b64decode(digest).hex())
    if len(digests) > 1:
        raise errors.UsageError(f"conflicting SHA-256 values: {' and '.join(sorted(digests))}")
    return next(iter(digests), None)


def checked_condition(request: Request, node: NodeClient, name: str) -> str | None:
    """Check `If-Match` and `If-None-Match` against a name. Raises ConditionFailed.

    Returns the `if_version` with which the node sees to it that they still hold when it makes the change.
    """
    if "If-Match" not in request.headers and "If-None-Match" not in request.headers:
        return None
    if not (name := name.removeprefix(PIN_SCHEME)):
        raise errors.UsageError("a conditional request requires a name")
    (found,) = node.transport.calls.rows(node.transport.deadline(), LOOKUP, Paths([name], is_certain=False))
    cid = str(found.cid) if found.cid and found.is_name else ""
    failed = failed_precondition(request.headers, Validators(cid) if cid else None, is_read=False)
    if failed == "If-None-Match":
        raise ConditionFailed(f"{name!r} already exists: {cid}")
    if failed is not None:
        raise ConditionFailed(f"{name!r} is {cid or 'not there'}, which does not match If-Match")
    return found.version if cid else NONE
