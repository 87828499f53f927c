"""Compares a version's content with its ETag and with every checksum that the source sends."""

import re
from collections.abc import Callable

from p2pfs.buckets.encryption import SSE_S3
from p2pfs.formats.checksums import Hash
from p2pfs.mirror.s3.http_client import Failed, Strings
from p2pfs.mirror.s3.listing import Version
from p2pfs.s3_formats import encryption_config
from p2pfs.s3_formats.checksums import ALGORITHMS, COMPOSITE, FULL_OBJECT, TYPE, encode
from p2pfs.s3_formats.xml_documents import MAX_PARTS

_MD5_ETAG = re.compile("([0-9a-f]{32})(?:-([1-9][0-9]{0,4}))?")
_CHECKSUM = re.compile("([A-Za-z0-9+/=]+)(?:-([0-9]{1,5}))?")


def part_count(version: Version) -> int:
    """Return in how many parts a version was uploaded, or 0."""
    count = int(match[2] or 0) if (match := _MD5_ETAG.fullmatch(version.etag)) else 0
    return count if count <= MAX_PARTS else 0


def stored_checksums(version: Version, headers: Strings) -> dict[str, str]:
    """Return the `sums` of a version's row."""
    for name, match in _checksums(headers).items():
        if not part_count(version):
            return {name: match[0]}
        if match[2] or headers.get(TYPE) == FULL_OBJECT:
            return {name: match[0], "type": COMPOSITE if match[2] else FULL_OBJECT}
    return {}


class ContentCheck:
    """Checks one download."""

    def __init__(self, version: Version, headers: Strings, part_sizes: Callable[[int], list[int]]) -> None:
        """`part_sizes(count)` is empty if the server does not tell them."""
        self._claims: dict[str, tuple[str, list[Hash]]] = {}
        """By name: the digest in base64, and the hashes of which one must have it."""
        if (etag := _MD5_ETAG.fullmatch(version.etag)) and headers.get(encryption_config.ALGORITHM, "") in ("", SSE_S3):
            if not etag[2]:
                self._claims["ETag"] = encode(bytes.fromhex(etag[1])), [ALGORITHMS["MD5"].new()]
            elif sizes := part_sizes(part_count(version)):
                self._claims["ETag"] = encode(bytes.fromhex(etag[1])), [_Composite(ALGORITHMS["MD5"].new, sizes)]
        for name, match in _checksums(headers).items():
            algorithm, count = ALGORITHMS[name], int(match[2] or part_count(version))
            # Some servers give neither the type nor the number of parts, so that it may be of either type.
            kinds = {COMPOSITE} if match[2] else {headers.get(TYPE)} & {COMPOSITE, FULL_OBJECT} or {
                FULL_OBJECT, *(algorithm.types if count else ())
            }
            hashes = [algorithm.new()] if FULL_OBJECT in kinds else []
            if COMPOSITE in kinds:
                if count > MAX_PARTS or not (sizes := part_sizes(count)):
                    continue
                hashes.append(_Composite(algorithm.new, sizes))
            self._claims[f"{name} checksum"] = match[1], hashes

    def update(self, data: memoryview) -> None:
        """Add the next bytes."""
        for _, hashes in self._claims.values():
            for it in hashes:
                it.update(data)

    def verify(self) -> None:
        """Raise Failed if the content is not the right one."""
        for name, (expected, hashes) in self._claims.items():
            if all(encode(it.digest()) != expected for it in hashes):
                raise Failed(f"the content that the source sent does not match its {name}")


class _Composite:
    """The hash of the hashes of the parts."""

    def __init__(self, new: Callable[[], Hash], sizes: list[int]) -> None:
        self._new, self._part, self._whole = new, new(), new()
        self._remaining = sizes[::-1]

    def update(self, data: bytes | memoryview) -> None:
        while self._remaining:
            self._part.update(piece := data[: self._remaining[-1]])
            self._remaining[-1] -= len(piece)
            if self._remaining[-1]:
                return
            self._remaining.pop()
            self._whole.update(self._part.digest())
            self._part, data = self._new(), data[len(piece) :]

    def digest(self) -> bytes:
        self.update(b"")  # an empty object is never updated
        return self._whole.digest()


def _checksums(headers: Strings) -> dict[str, re.Match[str]]:
    matches = {name: _CHECKSUM.fullmatch(headers.get(it.header, "")) for name, it in ALGORITHMS.items()}
    return {name: match for name, match in matches.items() if match}
