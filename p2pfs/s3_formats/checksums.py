"""The checksum algorithms of S3, and how the checksums of parts combine into the checksum of an object.

COMPOSITE is a checksum of the parts' checksums, like a multipart ETag. FULL_OBJECT is the checksum of the content
itself. Only CRCs support it, since the CRC of a concatenation follows from both CRCs and the length of the second
piece.
"""

import base64
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import NamedTuple

from awscrt import checksums as crt

from p2pfs.formats.checksums import HASHES, Hash
from p2pfs.s3_formats.error_codes import S3Error

COMPOSITE, FULL_OBJECT = "COMPOSITE", "FULL_OBJECT"
PREFIX = "x-amz-checksum-"
ALGORITHM, TYPE = f"{PREFIX}algorithm", f"{PREFIX}type"


class Crc(NamedTuple):
    """A cyclic redundancy check."""

    size: int
    """The length of the checksum in bytes."""
    join: Callable[[int, int, int], int]
    """Takes the CRCs of two pieces and the length of the second, and returns the CRC of their concatenation."""


class Algorithm(NamedTuple):
    """A checksum algorithm that clients can choose."""

    name: str
    """The name used in the `x-amz-checksum-algorithm` header."""
    header: str
    """The name of the header or trailer that carries this checksum."""
    new: Callable[[], Hash]
    crc: Crc | None = None

    @property
    def element(self) -> str:
        """The name of the XML element that carries this checksum."""
        return f"Checksum{self.name}"

    @property
    def types(self) -> tuple[str, ...]:
        """The checksum types supported for multipart uploads, the default first."""
        if self.name == "CRC64NVME":
            return (FULL_OBJECT,)
        return (COMPOSITE, FULL_OBJECT) if self.crc else (COMPOSITE,)


_CRCS = {
    "CRC32": Crc(4, crt.combine_crc32),
    "CRC32C": Crc(4, crt.combine_crc32c),
    "CRC64NVME": Crc(8, crt.combine_crc64nvme),
}
ALGORITHMS = {name: Algorithm(name, PREFIX + name.lower(), new, _CRCS.get(name)) for name, new in HASHES.items()}
"""All supported algorithms, by name."""


def requested_algorithm(headers: Mapping[str, str], header: str = ALGORITHM) -> str:
    """Return the algorithm that a header names, or "" if none. Raises S3Error InvalidRequest for an unknown one."""
    name = headers.get(header, "").upper()
    if name and name not in ALGORITHMS:
        raise S3Error("InvalidRequest", f"{header} must be one of {', '.join(ALGORITHMS)}")
    return name


def stored_algorithm(sums: Mapping[str, str]) -> str:
    """Return the algorithm in the `sums` of an object, upload or part, or "" if there is none."""
    return next((name for name in sums if name in ALGORITHMS), "")


def elements(sums: Mapping[str, str]) -> list[tuple[str, str]]:
    """Return the checksums in `sums` as XML elements."""
    return [(ALGORITHMS[name].element, value) for name, value in sums.items() if name in ALGORITHMS]


def elements_with_type(sums: Mapping[str, str]) -> list[tuple[str, str]]:
    """Like `elements`, followed by ChecksumType if there is a checksum."""
    result = elements(sums)
    return [*result, ("ChecksumType", sums.get("type", FULL_OBJECT))] if result else []


def compute(names: Iterable[str], pieces: Iterable[bytes]) -> dict[str, str]:
    """Compute the named checksums of the content. Return them in base64, by algorithm."""
    hashes = {name: ALGORITHMS[name].new() for name in names}
    for piece in pieces:
        for hasher in hashes.values():
            hasher.update(piece)
    return {name: encode(hasher.digest()) for name, hasher in hashes.items()}


def encode(digest: bytes) -> str:
    """Encode a digest in base64, as headers and XML documents carry it."""
    return base64.b64encode(digest).decode()


class PartDigest(NamedTuple):
    """The checksum and size of one part of an object."""

    digest: bytes
    size: int


def combine(algorithm: Algorithm, kind: str, parts: Sequence[PartDigest]) -> str:
    """Combine the checksums of parts into the object's checksum, in header format. A COMPOSITE one ends in `-N`.

    `kind` must be one of the algorithm's `types`.
    """
    if kind == COMPOSITE:
        return f"{encode(_hash_digests(algorithm, (part.digest for part in parts)))}-{len(parts)}"
    assert algorithm.crc is not None and kind == FULL_OBJECT, f"{algorithm.name} does not support {kind}"
    value = 0
    for part in parts:
        value = algorithm.crc.join(value, int.from_bytes(part.digest, "big"), part.size)
    return encode(value.to_bytes(algorithm.crc.size, "big"))


def multipart_etag(md5s: Sequence[bytes]) -> str:
    """Return the unquoted ETag of a multipart object: the MD5 of the parts' MD5s, followed by the part count."""
    return f"{_hash_digests(ALGORITHMS['MD5'], md5s).hex()}-{len(md5s)}"


def _hash_digests(algorithm: Algorithm, digests: Iterable[bytes]) -> bytes:
    hasher = algorithm.new()
    hasher.update(b"".join(digests))
    return hasher.digest()
