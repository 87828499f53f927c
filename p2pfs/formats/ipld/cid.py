"""Parses and formats content identifiers (multiformats/cid), the self-describing names of blocks.

A binary CIDv1 is `varint(1) varint(codec) multihash`; its text form is that in a multibase encoding. A CIDv0 is a bare
sha2-256 multihash, written in base58 ("Qm..."), and implies dag-pb. Only canonical encodings are accepted: shortest
varints, the correct digest length, and no leftover bits.
"""

import binascii
import functools
import re
from typing import NamedTuple

from p2pfs import errors
from p2pfs.formats.ipld import varint
from p2pfs.formats.ipld.multihash import DIGEST_BYTES, HASHES, IDENTITY, SHA2_256, Multihash, read, shard_of

RAW = 0x55
DAG_PB = 0x70
CBOR = 0x51
JSON = 0x0200
DAG_CBOR = 0x71
DAG_JSON = 0x0129
CODECS = {
    RAW: "raw", DAG_PB: "dag-pb", CBOR: "cbor", JSON: "json", DAG_CBOR: "dag-cbor", DAG_JSON: "dag-json",
    0x72: "libp2p-key",
}
LEAF_CODECS = frozenset((RAW, CBOR, JSON))
"""Codecs without links. Such a block is read as a file of its bytes."""
DOCUMENT_CODECS = frozenset((DAG_CBOR, DAG_JSON))
"""Codecs of structured data with links. Such a block is read as a file of its bytes, and is also a branch."""
MAX_CID_BYTES = 160
"""An identity CID of 128 bytes with the longest codec is well below this."""
MAX_TEXT_CHARS = 400
_BASE58 = "123456789ABCDEFGHJKLMNPQRSTUVWXYZabcdefghijkmnopqrstuvwxyz"
_BASE58_VALUES = {char: value for value, char in enumerate(_BASE58)}
_BASE36 = "0123456789abcdefghijklmnopqrstuvwxyz"
_BASE36_VALUES = {char: value for value, char in enumerate(_BASE36)}
_BASE32 = "abcdefghijklmnopqrstuvwxyz234567"
_BASE32_TEXT = re.compile("[a-z2-7]*")
_HEX_DIGEST = re.compile("[0-9a-fA-F]{64}")
"""A bare hex digest. It cannot be a base16 CID, whose length is odd."""
_BASE32_DIGITS = bytes.maketrans(_BASE32.encode(), b"0123456789abcdefghijklmnopqrstuv")
"""Translates to the digits that `int(text, 32)` expects."""
_BASE32_LETTERS = bytes.maketrans(bytes(range(32)), _BASE32.encode())
_COMMON_TEXT = re.compile("baf[a-z2-7]{55}[aeimquy4]")
"""36 bytes in base32. The last character has two unused bits."""
_V0_PREFIX = bytes([SHA2_256, DIGEST_BYTES])
_V0_BYTES = 2 + DIGEST_BYTES
_COMMON_PREFIXES = {
    bytes([1, codec, code, DIGEST_BYTES]): codec for codec in (RAW, DAG_PB) for code in HASHES.values()
}
"""The prefixes of nearly all CIDs, for a fast decoding path."""
_V1_PREFIXES = {RAW: bytes([1, RAW]), DAG_PB: bytes([1, DAG_PB])}


class CID(NamedTuple):
    """A block's identifier: the format of its bytes (`codec`) and their hash (`multihash`)."""

    codec: int
    multihash: Multihash
    version: int = 1

    @classmethod
    def parse(cls, text: str) -> CID:
        """Parse a multibase CID (base32, base36, base16 or base58) or a CIDv0 ("Qm..."). Raises BadCid."""
        if _COMMON_TEXT.fullmatch(text):
            data = (int(text[1:].encode().translate(_BASE32_DIGITS), 32) >> 2).to_bytes(4 + DIGEST_BYTES)
            if (codec := _COMMON_PREFIXES.get(data[:4])) is not None:
                return cls(codec, data[2:])
        if len(text) > MAX_TEXT_CHARS:
            raise errors.BadCid(f"{text[:64]}...: {len(text)} characters are too many for a CID")
        try:
            data = _decode_text(text)
            if len(text) != 46 or not text.startswith("Qm"):
                if data.startswith(_V0_PREFIX):
                    raise ValueError("a CIDv0 must not have a multibase prefix")
            elif len(data) != _V0_BYTES:
                raise ValueError("a CIDv0 has 34 bytes")
            return cls.decode(data)
        except (ValueError, errors.BadCid) as error:
            is_digest = _HEX_DIGEST.fullmatch(text)
            reason = f"it looks like a SHA-256; refer to the file as sha256:{text}" if is_digest else error
            raise errors.BadCid(f"{text!r} is not a valid CID: {reason}") from None

    @classmethod
    def decode(cls, data: bytes) -> CID:
        """Decode a binary CID with no trailing bytes. Raises BadCid."""
        codec = _COMMON_PREFIXES.get(data[:4])
        if codec is not None and len(data) == 4 + DIGEST_BYTES:
            return cls(codec, data[2:])
        cid, end = cls.read(data, 0)
        if end != len(data):
            raise errors.BadCid(f"{len(data) - end} bytes after a CID")
        return cid

    @classmethod
    def read(cls, buf: bytes, pos: int) -> tuple[CID, int]:
        """Decode the CID at `pos`; return it and its end position. Raises BadCid, also for an unsupported hash."""
        try:
            if buf[pos : pos + 2] == _V0_PREFIX:
                mh, end = read(buf, pos)
                return cls(DAG_PB, mh, 0), end
            version, at = varint.decode(buf, pos)
            if version != 1:
                raise errors.BadCid(f"CID version {version}; only 0 and 1 exist")
            codec, at = varint.decode(buf, at)
            mh, end = read(buf, at)
            return cls(codec, mh), end
        except errors.Malformed as error:
            raise errors.BadCid(str(error)) from None

    def encode(self) -> bytes:
        """Return the binary form, as used in links and CARs."""
        if self.version == 0:
            return self.multihash
        head = _V1_PREFIXES.get(self.codec)
        return (head or b"\x01" + varint.encode(self.codec)) + self.multihash

    def __str__(self) -> str:
        if self.version == 0:
            return _to_base58(self.multihash)
        return "b" + _to_base32(self.encode())

    @property
    def shard(self) -> int:
        """The shard that the block belongs to, 0 to 4095."""
        return shard_of(self.multihash)

    @property
    def is_leaf(self) -> bool:
        """Whether the codec has no links."""
        return self.codec in LEAF_CODECS

    @property
    def is_identity(self) -> bool:
        """Whether the CID contains the data itself, so that there is no block."""
        return self.multihash[0] == IDENTITY


def codec_name(codec: int) -> str:
    """Return a codec's name for messages."""
    return CODECS.get(codec, f"codec {codec:#x}")


def begins_with_cid(ref: str) -> bool:
    """Return whether a REF starts with a CID, which makes it immutable and the same on every node."""
    try:
        CID.parse(ref.removeprefix("ipfs://").removeprefix("/ipfs/").partition("/")[0])
    except errors.BadCid:
        return False
    return True


def _decode_text(text: str) -> bytes:
    # Every path raises only ValueError; binascii.Error is a subclass.
    if not text.isascii():
        raise ValueError("it contains a non-ASCII character")  # The Kelvin sign would lowercase to k.
    if text.startswith("Qm"):
        if len(text) != 46:
            raise ValueError(f"a CID that begins with Qm has 46 characters, not {len(text)}; copy it again")
        return base58_bytes(text)
    base, body = text[:1], text[1:]
    if base in ("b", "B"):
        return _from_base32(body if base == "b" else _lower(body))
    if base in ("k", "K"):
        return _from_base(body if base == "k" else _lower(body), 36, _BASE36_VALUES)
    if base == "z":
        return base58_bytes(body)
    if base in ("f", "F"):
        if (body.lower() if base == "f" else body.upper()) != body:
            raise ValueError("mixed case")
        return binascii.unhexlify(body)
    raise ValueError("it must begin with b, k, z, f or Qm" if text else "it is empty")


def _lower(body: str) -> str:
    if body.upper() != body:
        raise ValueError("mixed case")
    return body.lower()


def base32_bits(text: str) -> int:
    """Return the number that valid base32 digits stand for."""
    return int(text.encode().translate(_BASE32_DIGITS) or "0", 32)


def base58_bytes(text: str) -> bytes:
    """Decode base58. Raises ValueError."""
    return _from_base(text, 58, _BASE58_VALUES)


def _from_base32(body: str) -> bytes:
    # The standard library's decoder accepts non-canonical input and takes ten times as long.
    if not _BASE32_TEXT.fullmatch(body):
        raise ValueError("it contains a character that is not base32, or has the wrong case")
    size, spare = divmod(5 * len(body), 8)
    number = base32_bits(body)
    if spare >= 5 or number & ((1 << spare) - 1):
        raise ValueError("its length is invalid: characters are missing or extra")
    return (number >> spare).to_bytes(size, "big")


def _to_base32(data: bytes) -> str:
    letters = -(-8 * len(data) // 5)
    number = int.from_bytes(data) << (5 * letters - 8 * len(data))
    for mask, shift in _spread_masks(letters):
        low = number & mask
        number = low | (number ^ low) << shift
    return number.to_bytes(letters).translate(_BASE32_LETTERS).decode()


@functools.cache
def _spread_masks(letters: int) -> list[tuple[int, int]]:
    """Return the masks and shifts that spread 5-bit groups into bytes, by repeatedly moving upper halves up."""
    halves = [1 << power for power in reversed(range(letters.bit_length()))]
    return [(sum(((1 << 5 * half) - 1) << 8 * at for at in range(0, letters, 2 * half)), 3 * half) for half in halves]


def _from_base(body: str, base: int, values: dict[str, int]) -> bytes:
    number = 0
    for char in body:
        value = values.get(char)
        if value is None:
            raise ValueError(f"{char!r} is not a base{base} character")
        number = number * base + value
    zero = next(char for char, value in values.items() if not value)
    zeros = len(body) - len(body.lstrip(zero))
    return b"\0" * zeros + number.to_bytes((number.bit_length() + 7) // 8, "big")


def _to_base58(data: bytes) -> str:
    number = int.from_bytes(data, "big")
    chars = []
    while number:
        number, digit = divmod(number, 58)
        chars.append(_BASE58[digit])
    return "1" * (len(data) - len(data.lstrip(b"\0"))) + "".join(reversed(chars))
