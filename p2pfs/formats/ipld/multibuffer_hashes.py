"""Provides hashes that are faster for several inputs at once than hashlib, which is the fallback.

With SHA extensions, `_sha256.c` hashes two inputs at a time, also for different threads. `_lanes.c` hashes up to eight
in the lanes of a vector register, and needs x86 with AVX2. Both are compiled when p2pfs is installed, if a C compiler
is available.
"""

import contextlib
import hashlib
import itertools
import struct
from collections.abc import Sequence
from typing import Literal

try:
    from p2pfs.formats.ipld import _lanes
except ImportError:
    _lanes = None  # type: ignore[assignment]

type Buffer = bytes | bytearray | memoryview

LANES = 8
BLOCK_BYTES = 64
MIN_BYTES = 4096
"""Shorter inputs are hashed in less time than it takes to pad them here."""
_SHA256_START = struct.pack(
    "=8I", 0x6A09E667, 0xBB67AE85, 0x3C6EF372, 0xA54FF53A, 0x510E527F, 0x9B05688C, 0x1F83D9AB, 0x5BE0CD19
)
_MD5_START = struct.pack("=4I", 0x67452301, 0xEFCDAB89, 0x98BADCFE, 0x10325476)


def is_available() -> bool:
    """Return whether several inputs are hashed faster together."""
    return _lanes is not None


def _last_blocks(rest: Buffer, length: int, order: Literal["big", "little"]) -> bytes:
    """Pad the bytes that follow the last whole block of an input."""
    return b"".join((rest, b"\x80", bytes(-(length + 9) % BLOCK_BYTES), (8 * length % 2**64).to_bytes(8, order)))


def _after_blocks(data: Buffer) -> bytes:
    return bytes(data[len(data) - len(data) % BLOCK_BYTES :])


def sha256_digests(inputs: Sequence[Buffer]) -> list[bytes]:
    """Return the SHA-256 of each input. Eight of one length take about the time of two."""
    digests: dict[int, bytes] = {}
    longest_first = sorted(range(len(inputs)), key=lambda it: -len(inputs[it]))
    while longest_first:
        group = [inputs[it] for it in longest_first[:LANES]]
        found = _sha256_in_lanes(group) if _gains_by_lanes(group) else [hashlib.sha256(group[0]).digest()]
        digests.update(zip(longest_first, found, strict=False))
        del longest_first[: len(found)]
    return [digests[it] for it in range(len(inputs))]


def _gains_by_lanes(group: list[Buffer]) -> bool:
    """Lanes take the time of their longest input, which is the first, times a factor against OpenSSL."""
    if _lanes is None or len(group[0]) < MIN_BYTES:
        return False
    return sum(map(len, group)) > len(group[0]) * (1.6 if _lanes.HAS_AVX512 else 2.6)


def _sha256_in_lanes(group: list[Buffer]) -> list[bytes]:
    states = bytearray(_SHA256_START * len(group))
    _lanes.advance_sha256(states, tuple(group))
    _lanes.advance_sha256(states, tuple(_last_blocks(_after_blocks(it), len(it), "big") for it in group))
    return [struct.pack(">8I", *words) for words in struct.iter_unpack("=8I", states)]


class Md5:
    """An incremental MD5 that can be updated together with others. One thread may use it at a time."""

    def __init__(self) -> None:
        self._fallback = hashlib.md5(usedforsecurity=False) if _lanes is None else None
        self._state = _MD5_START
        self.length = 0
        self._rest = b""
        """What follows the last whole block."""

    @staticmethod
    def update_together(updates: Sequence[tuple[Md5, Buffer]]) -> None:
        """Add bytes to each of up to LANES different hashes, in little more than the time of the longest."""
        if _lanes is None:
            for md5, data in updates:
                assert md5._fallback is not None
                md5._fallback.update(data)
                md5.length += len(data)
            return
        inputs = tuple(md5._complete_block(memoryview(data)) for md5, data in updates)
        states = bytearray().join(md5._state for md5, _ in updates)
        _lanes.advance_md5(states, inputs)
        for (md5, data), rest, (state,) in zip(updates, inputs, struct.iter_unpack("16s", states), strict=True):
            md5._state, md5._rest, md5.length = state, md5._rest + _after_blocks(rest), md5.length + len(data)

    def _complete_block(self, data: memoryview) -> memoryview:
        """Fill a block that was begun, and return the other bytes."""
        missing = -len(self._rest) % BLOCK_BYTES
        self._rest += data[:missing]
        if len(self._rest) == BLOCK_BYTES:
            self._state, self._rest = self._state_after(self._rest), b""
        return data[missing:]

    def _state_after(self, blocks: bytes) -> bytes:
        _lanes.advance_md5(state := bytearray(self._state), (blocks,))
        return bytes(state)

    def digest(self) -> bytes:
        """Return the MD5 of the bytes so far."""
        if self._fallback is not None:
            return self._fallback.digest()
        return self._state_after(_last_blocks(self._rest, self.length, "little"))


def md5_digests(inputs: Sequence[Buffer]) -> list[bytes]:
    """Return the MD5 of each input. Eight of one length take about the time of two."""
    digests = []
    for group in itertools.batched(inputs, LANES, strict=False):
        if sum(map(len, group)) > 2 * max(MIN_BYTES, *map(len, group)):
            Md5.update_together(updates := [(Md5(), it) for it in group])
            digests += [md5.digest() for md5, _ in updates]
        else:
            digests += [hashlib.md5(it, usedforsecurity=False).digest() for it in group]
    return digests


# --- the fastest SHA-256 of this machine ----------------------------------------------------------------

sha256 = hashlib.sha256
digests = sha256_digests
"""Returns the digest of each input."""


def _digests_in_pairs(inputs: Sequence[Buffer]) -> list[bytes]:
    paired = [it for pair in map(_sha256.digest_pair, inputs[::2], inputs[1::2]) for it in pair]
    return paired + [sha256(it).digest() for it in inputs[len(paired) :]]


with contextlib.suppress(ImportError):
    from p2pfs.formats.ipld import _sha256

    sha256 = _sha256.sha256
    if hasattr(_sha256, "digest_pair"):  # a checkout may still have an older build
        digests = _digests_in_pairs
