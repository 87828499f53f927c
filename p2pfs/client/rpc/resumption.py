"""Continues a streaming response at another node, so that its reader gets each byte once."""

import contextlib
import zlib
from typing import Any

from p2pfs import errors
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.version_refs import PIN_SCHEME
from p2pfs.pins.verbs import READ, ReadRange
from p2pfs.protocol.verbs import Verb


class Diverged(errors.Unreachable):
    """The next node's answer does not begin with what the reader has."""


class Resumption[Request, Response]:
    """What the reader has of one response. This base class is for a request that is never sent again."""

    def __init__(self, request: Request) -> None:
        self.request = request

    def begin(self) -> Request:
        """Return the request for the next attempt."""
        return self.request

    def take(self, part: bytes) -> bytes | None:
        """Return what is new in a part, if anything."""
        return part

    def end(self, result: Response) -> Response:
        """Return the result of the whole response, given that of the last attempt."""
        return result


class _AtOffset(Resumption[ReadRange, Any]):
    """A READ of a CID, of which only the rest is asked for."""

    _had = _has = 0

    def begin(self) -> ReadRange:
        ref, offset, length = self.request
        self._had = self._has
        return ReadRange(ref, offset + self._had, None if length is None else length - self._had)

    def take(self, part: bytes) -> bytes:
        self._has += len(part)
        return part

    def end(self, result: Any) -> Any:
        return result._replace(sent=result.sent + self._had)


class _Replayed[Request, Response](Resumption[Request, Response]):
    """Any other response comes again from its start, and must begin with what the reader has."""

    _has = _checksum = _position = _running = 0

    def begin(self) -> Request:
        self._position = self._running = 0
        return self.request

    def take(self, part: bytes) -> bytes | None:
        if self._position < self._has:
            old = part[: self._has - self._position]
            self._position, self._running = self._position + len(old), zlib.crc32(old, self._running)
            if self._position == self._has:
                self._check()
            if not (part := part[len(old) :]):
                return None
        self._has = self._position = self._position + len(part)
        self._checksum = self._running = zlib.crc32(part, self._running)
        return part

    def end(self, result: Response) -> Response:
        self._check()
        return result

    def _check(self) -> None:
        if (self._position, self._running) != (self._has, self._checksum):
            raise Diverged("the node failed during its answer, and another answers differently; try again")


def resumption[Request, Response](verb: Verb[Request, Response], request: Request) -> Resumption[Any, Any]:
    """Return the state of a response that may have to be continued."""
    if verb is READ and isinstance(request, ReadRange) and is_cid(request.ref):
        return _AtOffset(request)
    return _Replayed(request)


def is_cid(ref: str) -> bool:
    """Return whether a REF is a CID without a path, whose content cannot change."""
    with contextlib.suppress(errors.BadCid):
        return bool(CID.parse(ref.removeprefix(PIN_SCHEME)))
    return False
