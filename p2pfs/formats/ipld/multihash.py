"""Computes and parses multihashes: digests prefixed with their hash function (multiformats/multihash).

The format is `varint(code) varint(digest length) digest`. p2pfs reads four codes: sha2-256 and blake3 (32 bytes),
sha2-512 (64 bytes), and identity (the data itself, at most 128 bytes). Other hashes are rejected because they cannot be
verified.

Blocks on disk are keyed by multihash rather than CID, since the codec and CID version only say how to interpret the
bytes.
"""

import functools
import hashlib
from collections.abc import Sequence

lazy import blake3

from p2pfs import errors
from p2pfs.formats.ipld import varint
from p2pfs.formats.ipld.multibuffer_hashes import digests, sha256

SHA2_256 = 0x12
BLAKE3 = 0x1E
SHA2_512 = 0x13
"""Supported only for blocks made by other tools."""
IDENTITY = 0x00
HASHES: dict[str, int] = {"sha2-256": SHA2_256, "blake3": BLAKE3}
"""The hashes available for new content, by their value of the `hash` option."""
DIGEST_BYTES = 32
DIGEST_SIZES = {SHA2_256: DIGEST_BYTES, BLAKE3: DIGEST_BYTES, SHA2_512: 64}
"""The digest size of each hash that can identify a block."""
MAX_IDENTITY_BYTES = 128
"""The UnixFS specification's limit on data inside a CID."""

type Multihash = bytes
type Buffer = bytes | bytearray | memoryview

_SHA2_256_PREFIX = bytes([SHA2_256, DIGEST_BYTES])
_BLAKE3_PREFIX = bytes([BLAKE3, DIGEST_BYTES])
_SHA2_512_PREFIX = bytes([SHA2_512, DIGEST_SIZES[SHA2_512]])
_OTHER_NAMES = {
    0x11: "sha1", 0x16: "sha3-256", 0x1B: "keccak-256", 0x20: "sha2-384", 0xB220: "blake2b-256"
}


def multihash(code: int, data: Buffer) -> Multihash:
    """Hash `data`, releasing the GIL. Raises Malformed for an unsupported hash."""
    if code == SHA2_256:
        return _SHA2_256_PREFIX + sha256(data).digest()
    if code == BLAKE3:
        return _BLAKE3_PREFIX + blake3.blake3(data).digest()
    if code == SHA2_512:
        return _SHA2_512_PREFIX + hashlib.sha512(data).digest()
    if code == IDENTITY and len(data) <= MAX_IDENTITY_BYTES:
        return b"\0" + varint.encode(len(data)) + bytes(data)
    raise errors.Malformed(f"no block of {len(data)} bytes can be hashed with {hash_name(code)}")


def multihashes(code: int, blocks: Sequence[Buffer]) -> list[Multihash]:
    """Like `multihash` for each block, but up to five times as fast."""
    if code == SHA2_256:
        return [_SHA2_256_PREFIX + it for it in digests(blocks)]
    return [multihash(code, data) for data in blocks]


def match_each(blocks: Sequence[tuple[Multihash, Buffer]]) -> list[bool]:
    """Like `matches` for each block, and as fast as `multihashes`."""
    found = iter(multihashes(SHA2_256, [data for name, data in blocks if name.startswith(_SHA2_256_PREFIX)]))
    return [name == next(found) if name.startswith(_SHA2_256_PREFIX) else matches(name, data) for name, data in blocks]


@functools.lru_cache(64)
def hash_zeros(code: int, length: int) -> Multihash:
    """Return the multihash of `length` zero bytes, as in the leaves of a sparse file's holes."""
    return multihash(code, bytes(length))


def matches(mh: Multihash, data: Buffer) -> bool:
    """Return whether `data` has this multihash. Raises Malformed for an unsupported hash."""
    code = code_of(mh)
    if code == IDENTITY:
        return digest_of(mh) == data
    return multihash(code, data) == mh


def read(buf: bytes, pos: int) -> tuple[Multihash, int]:
    """Decode the multihash at `pos`; return it and its end position.

    Raises Malformed unless the hash is supported and the digest has its correct length.
    """
    code, at = varint.decode(buf, pos)
    size, at = varint.decode(buf, at)
    if code == IDENTITY:
        if size > MAX_IDENTITY_BYTES:
            raise errors.Malformed(f"{size} bytes inside an identity hash; the limit is {MAX_IDENTITY_BYTES}")
    elif code not in DIGEST_SIZES:
        known = ", ".join(map(hash_name, (*DIGEST_SIZES, IDENTITY)))
        raise errors.Malformed(f"{hash_name(code)} cannot be verified here; p2pfs knows {known}")
    elif size != DIGEST_SIZES[code]:
        raise errors.Malformed(f"a {hash_name(code)} digest of {size} bytes; it has {DIGEST_SIZES[code]}")
    end = at + size
    if end > len(buf):
        raise errors.Malformed(f"a {hash_name(code)} digest is cut off")
    return bytes(buf[pos:end]), end


def code_of(mh: Multihash) -> int:
    """Return the code of the hash function."""
    return varint.decode(mh, 0)[0]


def digest_of(mh: Multihash) -> bytes:
    """Return the bare digest, which for an identity hash is the data itself."""
    _, at = varint.decode(mh, 0)
    return mh[varint.decode(mh, at)[1] :]


def shard_of(mh: Multihash) -> int:
    """Return the shard, 0 to 4095: the first 12 bits of the digest. Not valid for identity hashes."""
    return mh[2] << 4 | mh[3] >> 4


def hash_name(code: int) -> str:
    """Return a hash function's name for messages."""
    for name, known in (*HASHES.items(), ("sha2-512", SHA2_512), ("identity", IDENTITY)):
        if known == code:
            return name
    return f"{_OTHER_NAMES[code]} ({code:#x})" if code in _OTHER_NAMES else f"hash {code:#x}"
