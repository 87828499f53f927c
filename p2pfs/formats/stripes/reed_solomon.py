"""Systematic Reed-Solomon over GF(2^8) with the polynomial 0x11d and ISA-L's Cauchy matrix (docs/internals/STORE.md).

Encoding and decoding both reduce to one operation on bytes, `multiply_add`. Every square part of a Cauchy matrix is
invertible, so any k blocks suffice; that does not hold for ISA-L's Vandermonde matrix.
"""

import functools
import itertools
from collections.abc import Sequence

from p2pfs.formats.redundancy import Redundancy

_POLYNOMIAL = 0x11D
_POWERS = list(itertools.accumulate(range(254), lambda x, _: x << 1 ^ _POLYNOMIAL * (x >> 7), initial=1))
_LOGARITHMS = {power: exponent for exponent, power in enumerate(_POWERS)}


def _multiply(a: int, b: int) -> int:
    return _POWERS[(_LOGARITHMS[a] + _LOGARITHMS[b]) % 255] if a and b else 0


def _inverse(a: int) -> int:
    return _POWERS[-_LOGARITHMS[a] % 255]


@functools.cache
def _products(factor: int) -> bytes:
    return bytes(_multiply(factor, value) for value in range(256))


def multiply_add(factors: bytes, source: bytes | memoryview, outputs: Sequence[memoryview]) -> None:
    """Add `source` times each factor to the start of its output. This is the portable twin of ISA-L's function."""
    data, length = bytes(source), len(source)
    for factor, output in zip(factors, outputs, strict=True):
        total = int.from_bytes(output[:length], "little") ^ int.from_bytes(data.translate(_products(factor)), "little")
        output[:length] = total.to_bytes(length, "little")


def parity_factors(policy: Redundancy, position: int) -> bytes:
    """Return the factor of a leaf in each parity block."""
    return bytes(_inverse((policy.data + row) ^ position) for row in range(policy.parity))


@functools.lru_cache(maxsize=1024)
def rebuild_factors(policy: Redundancy, leaves: int, sources: tuple[int, ...], wanted: tuple[int, ...]) -> list[bytes]:
    """Return the factor of each source in each wanted block, by their positions in a stripe with this many leaves.

    There must be as many sources as leaves.
    """
    def in_leaves(position: int) -> list[int]:
        if position < leaves:
            return [int(leaf == position) for leaf in range(leaves)]
        return [parity_factors(policy, leaf)[position - leaves] for leaf in range(leaves)]

    # Row j has leaf j's factor in each source, and then in each wanted block. Gauss-Jordan elimination turns the first
    # part into the identity, which changes the basis from the leaves to the sources.
    rows = [list(row) for row in zip(*map(in_leaves, sources + wanted), strict=True)]
    for column in range(leaves):
        pivot = next(index for index in range(column, leaves) if rows[index][column])
        rows[column], rows[pivot] = rows[pivot], rows[column]
        scale = _inverse(rows[column][column])
        unit = [_multiply(scale, it) for it in rows[column]]
        rows = [[a ^ _multiply(row[column], b) for a, b in zip(row, unit, strict=True)] for row in rows]
        rows[column] = unit
    return [bytes(row[leaves:]) for row in rows]
