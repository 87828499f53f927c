"""The checksums of S3: one table, and how those of parts become that of the whole object.

COMPOSITE is a checksum of the parts' checksums, as a multipart ETag is. FULL_OBJECT is that of the content itself,
which CRCs allow: the CRC of two pieces follows from those of each and the length of the second.
"""

from __future__ import annotations

import base64
import hashlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import NamedTuple, Protocol

import xxhash
from awscrt import checksums as crt

from p2pfs.gateway.s3.error_codes import S3Error

COMPOSITE, FULL_OBJECT = "COMPOSITE", "FULL_OBJECT"
PREFIX = "x-amz-checksum-"
ALGORITHM, TYPE = f"{PREFIX}algorithm", f"{PREFIX}type"


class Hash(Protocol):
    """As those of hashlib are."""

    def update(self, data: bytes, /) -> None:
        """More of the content."""

    def digest(self) -> bytes:
        """The checksum of what came so far."""


class Crc(NamedTuple):
    """A cyclic redundancy check."""

    size: int
    """Bytes that it has."""
    extend: Callable[[bytes, int], int]
    """More content, and the CRC of what came before it, give that of both."""
    join: Callable[[int, int, int], int]
    """The CRCs of two pieces, and the length of the second, give that of both."""


class Algorithm(NamedTuple):
    """A row of the table."""

    name: str
    """As in the header `x-amz-checksum-algorithm`."""
    new: Callable[[], Hash]
    crc: Crc | None = None

    @property
    def header(self) -> str:
        """The header, or the trailer, that carries it."""
        return f"{PREFIX}{self.name.lower()}"

    @property
    def element(self) -> str:
        """What it is called in documents."""
        return f"Checksum{self.name}"

    @property
    def types(self) -> tuple[str, ...]:
        """How those of parts may be combined; the first is meant where nobody says."""
        if self.name == "CRC64NVME":
            return (FULL_OBJECT,)
        return (COMPOSITE, FULL_OBJECT) if self.crc else (COMPOSITE,)


class _Running:
    """A CRC that is used like a hash."""

    def __init__(self, crc: Crc) -> None:
        self._crc = crc
        self._value = 0

    def update(self, data: bytes) -> None:
        self._value = self._crc.extend(data, self._value)

    def digest(self) -> bytes:
        return self._value.to_bytes(self._crc.size, "big")


def _crc(name: str, crc: Crc) -> Algorithm:
    return Algorithm(name, lambda: _Running(crc), crc)


ALGORITHMS: dict[str, Algorithm] = {row.name: row for row in (
    _crc("CRC32", Crc(4, crt.crc32, crt.combine_crc32)),
    _crc("CRC32C", Crc(4, crt.crc32c, crt.combine_crc32c)),
    _crc("CRC64NVME", Crc(8, crt.crc64nvme, crt.combine_crc64nvme)),
    Algorithm("MD5", lambda: hashlib.md5(usedforsecurity=False)),
    Algorithm("SHA1", lambda: hashlib.sha1(usedforsecurity=False)),
    Algorithm("SHA256", hashlib.sha256),
    Algorithm("SHA512", hashlib.sha512),
    Algorithm("XXHASH64", xxhash.xxh64),
    Algorithm("XXHASH3", xxhash.xxh3_64),
    Algorithm("XXHASH128", xxhash.xxh3_128),
)}
"""By name: all that clients may choose."""


def named_algorithm(headers: Mapping[str, str], header: str = ALGORITHM) -> str:
    """The algorithm that a header names; empty: none. Raises S3Error InvalidRequest for an unknown one."""
    name = headers.get(header, "").upper()
    if name and name not in ALGORITHMS:
        raise S3Error("InvalidRequest", f"{header} must be one of {', '.join(ALGORITHMS)}")
    return name


def algorithm_of(sums: Mapping[str, str]) -> str:
    """The algorithm in the `sums` of an object, an upload or a part; empty: none."""
    return next((name for name in sums if name in ALGORITHMS), "")


def elements(sums: Mapping[str, str]) -> list[tuple[str, str]]:
    """The checksums in `sums` as XML elements."""
    return [(ALGORITHMS[name].element, value) for name, value in sums.items() if name in ALGORITHMS]


def elements_with_type(sums: Mapping[str, str]) -> list[tuple[str, str]]:
    """As `elements`, followed by ChecksumType if there are any."""
    found = elements(sums)
    return [*found, ("ChecksumType", sums.get("type", FULL_OBJECT))] if found else []


def compute(names: Iterable[str], pieces: Iterable[bytes]) -> dict[str, str]:
    """The checksums of some content, by algorithm, in base64."""
    running = {name: ALGORITHMS[name].new() for name in names}
    for piece in pieces:
        for it in running.values():
            it.update(piece)
    return {name: encode(it.digest()) for name, it in running.items()}


def encode(digest: bytes) -> str:
    """As headers and documents have it."""
    return base64.b64encode(digest).decode()


class Part(NamedTuple):
    """Of an object: its checksum, and how long it is."""

    digest: bytes
    size: int


def combine(algorithm: Algorithm, kind: str, parts: Sequence[Part]) -> str:
    """The checksum of an object from those of its parts, as headers have it; a COMPOSITE one ends in `-N`.

    `kind` is one of the algorithm's `types`.
    """
    if kind == COMPOSITE:
        return f"{encode(_of_all(algorithm, (part.digest for part in parts)))}-{len(parts)}"
    assert algorithm.crc is not None and kind == FULL_OBJECT, f"{algorithm.name} is never {kind}"
    value = 0
    for part in parts:
        value = algorithm.crc.join(value, int.from_bytes(part.digest, "big"), part.size)
    return encode(value.to_bytes(algorithm.crc.size, "big"))


def etag(md5s: Sequence[bytes]) -> str:
    """Of an object in parts: the MD5 of their MD5s, and how many there are. Without quotes."""
    return f"{_of_all(ALGORITHMS['MD5'], md5s).hex()}-{len(md5s)}"


def _of_all(algorithm: Algorithm, digests: Iterable[bytes]) -> bytes:
    whole = algorithm.new()
    whole.update(b"".join(digests))
    return whole.digest()
