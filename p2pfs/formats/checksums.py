"""The checksums of S3, which the gateway or the node computes, whichever reads the body of an upload."""

import functools
import hashlib
import importlib
from collections.abc import Callable
from typing import Protocol

import xxhash


class Hash(Protocol):
    """An incremental hash with the interface of hashlib."""

    def update(self, data: bytes | memoryview, /) -> None:
        """Add data to the hash."""

    def digest(self) -> bytes:
        """Return the checksum of the data added so far."""


class _Crc:
    """Adapts a CRC function to the `Hash` interface."""

    def __init__(self, module: str, function: str, size: int) -> None:
        # Imported late, because most nodes never need its memory.
        self._extend = getattr(importlib.import_module(module), function)
        self._size = size
        self._value: int = 0

    def update(self, data: bytes | memoryview) -> None:
        self._value = self._extend(data, self._value)

    def digest(self) -> bytes:
        return self._value.to_bytes(self._size, "big")


HASHES: dict[str, Callable[[], Hash]] = {
    "CRC32": functools.partial(_Crc, "zlib_ng.zlib_ng", "crc32", 4),
    "CRC32C": functools.partial(_Crc, "awscrt.checksums", "crc32c", 4),
    "CRC64NVME": functools.partial(_Crc, "awscrt.checksums", "crc64nvme", 8),
    "MD5": functools.partial(hashlib.md5, usedforsecurity=False),
    "SHA1": functools.partial(hashlib.sha1, usedforsecurity=False),
    "SHA256": hashlib.sha256,
    "SHA512": hashlib.sha512,
    "XXHASH64": xxhash.xxh64,
    "XXHASH3": xxhash.xxh3_64,
    "XXHASH128": xxhash.xxh3_128,
}
"""The constructor of each algorithm, by its name in the header `x-amz-checksum-algorithm`."""
