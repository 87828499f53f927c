"""Computes reed_solomon.json with ISA-L and pyeclib, without p2pfs.

    python tests/vectors/reed_solomon.py > tests/vectors/reed_solomon.json
"""

import ctypes
import hashlib
import json
from pathlib import Path
from typing import Any

SIZES = [1, 15, 16, 17, 63, 65, 4097, 70_001]
"""Around the widths of the vector registers, where ISA-L switches between its implementations."""


def leaves_of(sizes: list[int]) -> list[bytes]:
    """Return the leaves of a case."""
    return [hashlib.shake_128(b"leaf %d" % position).digest(size) for position, size in enumerate(sizes)]


def _padded(k: int, leaves: list[bytes], length: int) -> list[bytes]:
    return [leaf.ljust(length, b"\0") for leaf in leaves + [b""] * (k - len(leaves))]


def by_isal(k: int, m: int, leaves: list[bytes]) -> list[bytes]:
    """Encode with ISA-L's own matrix, all leaves at once."""
    import pyeclib

    isal = ctypes.CDLL(str(next(Path(pyeclib.__file__).parents[1].glob("pyeclib.libs/libisal*.so*"))))
    length = max(map(len, leaves))
    matrix, tables = ctypes.create_string_buffer((k + m) * k), ctypes.create_string_buffer(32 * k * m)
    isal.gf_gen_cauchy1_matrix(matrix, k + m, k)
    isal.ec_init_tables(k, m, matrix.raw[k * k :], tables)
    outputs = [ctypes.create_string_buffer(length) for _ in range(m)]
    sources = (ctypes.c_char_p * k)(*_padded(k, leaves, length))
    isal.ec_encode_data(length, k, m, tables, sources, (ctypes.c_void_p * m)(*map(ctypes.addressof, outputs)))
    return [it.raw for it in outputs]


def by_pyeclib(k: int, m: int, leaves: list[bytes]) -> list[bytes]:
    """Encode as OpenStack Swift does. Each fragment starts with a header."""
    from pyeclib.ec_iface import ECDriver

    length = max(map(len, leaves))
    fragments = ECDriver(k=k, m=m, ec_type="isa_l_rs_cauchy").encode(b"".join(_padded(k, leaves, length)))
    return [fragment[-length:] for fragment in fragments[k:]]


def _case(k: int, m: int, sizes: list[int]) -> dict[str, Any]:
    parity = by_isal(k, m, leaves_of(sizes))
    assert parity == by_pyeclib(k, m, leaves_of(sizes))
    return {"k": k, "sizes": sizes, "parity": [hashlib.sha256(it).hexdigest() for it in parity]}


if __name__ == "__main__":
    cases = [_case(k, m, (SIZES * 2)[k + m - 3 :][:k]) for k in range(2, 9) for m in (1, 2, 3)]
    cases += [_case(4, 2, [1024 * 1024] * 4), _case(4, 2, [5]), _case(4, 2, [333, 70_001]), _case(8, 3, [9, 64, 3])]
    print("[\n" + ",\n".join(map(json.dumps, cases)) + "\n]")
