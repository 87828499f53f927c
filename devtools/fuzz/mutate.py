"""Generates seeded mutations of a corpus without coverage guidance, for `make test` and when atheris is missing."""

import random
from collections.abc import Callable, Iterator, Sequence

from devtools.fuzz.harness import Target

NUMBERS = (b"0", b"1", b"-1", b"127", b"128", b"255", b"65536", b"2147483648", b"18446744073709551615", b"1e999",
           b"0x1", b"1_0", b"+1", b" 1", b"99999999999999999999999")
BYTES = (0, 1, 0x0A, 0x0D, 0x20, 0x7F, 0x80, 0xC3, 0xFF)
_NESTS = (b"[", b'{"a":', b"{", b"(", b"/a", b" ", b"%", b"\n")
MAX_NESTING = 2000


def _flip(data: bytes, rng: random.Random, words: Sequence[bytes]) -> bytes:
    pos = rng.randrange(len(data) + 1)
    byte = rng.choice(BYTES) if rng.random() < 0.5 else rng.randrange(256)
    return data[:pos] + bytes([byte]) + data[pos + 1 :]


def _insert(data: bytes, rng: random.Random, words: Sequence[bytes]) -> bytes:
    pos = rng.randrange(len(data) + 1)
    return data[:pos] + rng.choice([*words, *NUMBERS]) + data[pos + rng.choice((0, 0, 1, 3)) :]


def _delete(data: bytes, rng: random.Random, words: Sequence[bytes]) -> bytes:
    start, end = _span(data, rng)
    return data[:start] + data[end:]


def _repeat(data: bytes, rng: random.Random, words: Sequence[bytes]) -> bytes:
    start, end = _span(data, rng)
    return data[:end] + data[start:end] * rng.choice((1, 1, 2, 7, 50)) + data[end:]


def _truncate(data: bytes, rng: random.Random, words: Sequence[bytes]) -> bytes:
    return data[: rng.randrange(len(data) + 1)]


def _nest(data: bytes, rng: random.Random, words: Sequence[bytes]) -> bytes:
    pos = rng.randrange(len(data) + 1)
    return data[:pos] + rng.choice(_NESTS) * rng.randrange(MAX_NESTING) + data[pos:]


def _copy_span(data: bytes, rng: random.Random, words: Sequence[bytes]) -> bytes:
    start, end = _span(data, rng)
    pos = rng.randrange(len(data) + 1)
    return data[:pos] + data[start:end] + data[pos:]


def _span(data: bytes, rng: random.Random) -> tuple[int, int]:
    start = rng.randrange(len(data) + 1)
    return start, min(len(data), start + rng.choice((1, 2, 4, 16, 64, 1024)))


_MUTATORS: tuple[Callable[[bytes, random.Random, Sequence[bytes]], bytes], ...] = (
    _flip, _flip, _flip, _insert, _insert, _delete, _repeat, _copy_span, _truncate, _nest,
)


def mutations(target: Target, seeds: Sequence[bytes], rng: random.Random) -> Iterator[bytes]:
    """Yield inputs forever, each a seed (sometimes two spliced together) with one to five mutations."""
    words = [word.encode("latin-1") for word in target.words]
    while True:
        data = rng.choice(seeds)
        if rng.random() < 0.1:
            other = rng.choice(seeds)
            data = data[: rng.randrange(len(data) + 1)] + other[rng.randrange(len(other) + 1) :]
        for _ in range(rng.randrange(1, 6)):
            data = rng.choice(_MUTATORS)(data, rng, words)
        yield data[: target.max_bytes]


def stretched(data: bytes, size: int, rng: random.Random) -> bytes:
    """Repeat a part of the input up to `size`, to expose disproportionate use of time or memory."""
    start, end = _span(data, rng)
    part = data[start:end] or b"a"
    return (data[:end] + part * (max(0, size - len(data)) // len(part)) + data[end:])[:size]
