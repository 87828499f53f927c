"""Loads Intel's ISA-L, which multiplies blocks with SIMD instructions and without the GIL."""

import ctypes
import functools
import importlib.util
import logging
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from p2pfs.formats.stripes import reed_solomon

log = logging.getLogger(__name__)

MultiplyAdd = Callable[[bytes, bytes | memoryview, Sequence[memoryview]], None]
TABLE_BYTES = 32
"""The size of ISA-L's lookup table for one factor."""


@functools.cache
def fastest_multiply_add() -> MultiplyAdd:
    """Return `reed_solomon.multiply_add` by ISA-L, or that function itself if no ISA-L gives the same result."""
    for path in _libraries():
        try:
            candidate = _bind(ctypes.CDLL(path))
        except (OSError, AttributeError) as error:
            log.debug("ISA-L is not usable from %s: %s", path, error)
            continue
        if _sample(candidate) == _sample(reed_solomon.multiply_add):
            return candidate
        log.warning("%s computes wrong parity, and is not used", path)
    log.warning("ISA-L was not found, so erasure coding is much slower; install pyeclib or libisal2")
    return reed_solomon.multiply_add


def _libraries() -> Iterator[str]:
    # pyeclib's wheels bundle ISA-L. Its own API holds the GIL and adds headers to the blocks.
    spec = importlib.util.find_spec("pyeclib")
    if spec is not None and spec.origin:
        yield from map(str, sorted(Path(spec.origin).parents[1].glob("pyeclib.libs/libisal*.so*")))
    yield "libisal.so.2"


def _bind(library: ctypes.CDLL) -> MultiplyAdd:
    init_tables, update = library.ec_init_tables, library.ec_encode_data_update
    init_tables.argtypes = [ctypes.c_int] * 2 + [ctypes.c_void_p] * 2
    update.argtypes = [ctypes.c_int] * 4 + [ctypes.c_void_p] * 3
    init_tables.restype = update.restype = None

    def multiply_add(factors: bytes, source: bytes | memoryview, outputs: Sequence[memoryview]) -> None:
        if len(factors) != len(outputs):
            raise ValueError("each output needs one factor")
        tables = ctypes.create_string_buffer(TABLE_BYTES * len(factors))
        init_tables(1, len(factors), factors, tables)
        block = ctypes.c_char * len(source)
        targets = [block.from_buffer(it) for it in outputs]  # raises ValueError if one is too short
        pointers = (ctypes.c_void_p * len(targets))(*map(ctypes.addressof, targets))
        data = bytes(source) if isinstance(source, bytes) or source.readonly else block.from_buffer(source)
        update(len(source), 1, len(factors), 0, tables, data, pointers)

    return multiply_add


def _sample(multiply_add: MultiplyAdd) -> list[memoryview]:
    source = bytes(range(256)) * 2 + b"odd"
    outputs = [memoryview(bytearray(source[::-1])) for _ in range(3)]
    multiply_add(bytes([1, 0x47, 0xFF]), source, outputs)
    return outputs
