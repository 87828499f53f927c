"""The dag-pb codec, used for branches: a list of links and some data (IPLD specs/codecs/dag-pb).

The format is protobuf, `PBNode{2: repeated PBLink, 1: data}` and `PBLink{1: hash, 2: name, 3: tsize}`, with the links
first. The encoder matches Kubo byte for byte: name and tsize are written even when empty. Blocks from other sources are
never re-encoded.
"""

import re
from collections.abc import Iterable

from p2pfs import errors
from p2pfs.formats.ipld import varint
from p2pfs.formats.ipld.multihash import Buffer

type PBLink = tuple[bytes, bytes, int]
"""(hash, name, tsize): the undecoded binary CID, the entry's name if any, and the total size of the linked DAG."""

MAX_BLOCK_BYTES = 2 * 1024 * 1024
"""The largest block that Bitswap, Kubo's import, Helia and p2pfs accept."""
MAX_LINKS = 65536
"""More links with 32-byte digests than fit in MAX_BLOCK_BYTES."""

_DATA = 0x0A
_LINK = 0x12
_HASH = 0x0A
_NAME = 0x12
_TSIZE = 0x18
_EQUAL_LINKS = re.compile(rb"(\x12.\x0a\x24).{36}(\x12\x00\x18[\x80-\xff]{0,8}[\0-\x7f])(?:\1.{36}\2)+", re.DOTALL)
"""Links that differ only in their hashes, as in a file with leaves of one size."""


def encode_link(hash: bytes, name: bytes, tsize: int) -> bytes:
    """Encode one link as a field of a node, with its tag and length."""
    body = b"\x0a%b%b\x12%b%b\x18%b" % (
        varint.encode(len(hash)), hash, varint.encode(len(name)), name, varint.encode(tsize)
    )
    return b"\x12%b%b" % (varint.encode(len(body)), body)


def encode(links: Iterable[PBLink], data: bytes) -> bytes:
    """Encode a node. The links must already be sorted: bytewise by name, or in file order."""
    parts = [encode_link(*link) for link in links]
    parts.append(b"\x0a%b%b" % (varint.encode(len(data)), data))
    return b"".join(parts)


def decode(block: Buffer) -> tuple[list[PBLink], bytes | None]:
    """Return a node's links in stored order, and its data if it has any. Raises Malformed.

    Data may come before or after the links, and links may lack a name or tsize. Unknown and repeated fields are
    rejected.
    """
    if len(block) > MAX_BLOCK_BYTES:
        raise errors.Malformed(f"a dag-pb block of {len(block)} bytes; the limit is {MAX_BLOCK_BYTES}")
    buf = bytes(block)
    links, pos = _leading_equal_links(buf)
    data: bytes | None = None
    size = len(buf)
    is_past_links = False
    while pos < size:
        tag = buf[pos]
        start, end = _span(buf, pos + 1, size)
        if tag == _LINK:
            if is_past_links:
                raise errors.Malformed("a dag-pb block has links on both sides of its data")
            links.append(_decode_link(buf, start, end))
            if len(links) > MAX_LINKS:
                raise errors.Malformed(f"a dag-pb block has more than {MAX_LINKS} links")
        elif tag == _DATA and data is None:
            data = buf[start:end]
            is_past_links = bool(links)
        else:
            raise errors.Malformed(f"a dag-pb block has an unknown or second field (tag {tag:#04x} at byte {pos})")
        pos = end
    return links, data


def _leading_equal_links(buf: bytes) -> tuple[list[PBLink], int]:
    """Return them and their end, with only the first one decoded. A mark reads a link for every block."""
    if not (run := _EQUAL_LINKS.match(buf)) or (step := run.end(2)) != 2 + buf[1]:
        return [], 0
    hash, name, tsize = _decode_link(buf, 2, step)
    length = len(hash)
    return [(buf[it : it + length], name, tsize) for it in range(run.end(1), run.end(), step)], run.end()


def _span(buf: bytes, pos: int, size: int) -> tuple[int, int]:
    """Return the start and end of the length-delimited field whose length is at `pos`."""
    if pos < size and buf[pos] < 128:
        start = pos + 1
        end = start + buf[pos]
    else:
        length, start = varint.decode_protobuf(buf, pos)
        end = start + length
    if end > size:
        raise errors.Malformed(f"a dag-pb field at byte {pos} is cut off")
    return start, end


def _decode_link(buf: bytes, pos: int, end: int) -> PBLink:
    # Fast path for short links as p2pfs and Kubo write them: large directories have hundreds of thousands.
    if end - pos > 4 and buf[pos] == _HASH and 0 < (length := buf[pos + 1]) < 128:
        start = pos + 2 + length
        if start + 2 < end and buf[start] == _NAME and buf[start + 1] < 128:
            stop = start + 2 + buf[start + 1]
            if stop + 1 < end and buf[stop] == _TSIZE:
                tsize, after = varint.decode_protobuf(buf, stop + 1)
                if after == end:
                    return buf[pos + 2 : start], buf[start + 2 : stop], tsize
    return _decode_any_link(buf, pos, end)


def _decode_any_link(buf: bytes, pos: int, end: int) -> PBLink:
    hash = name = b""
    tsize = 0
    last = 0
    while pos < end:
        tag = buf[pos]
        # Tags are single bytes in ascending order, so this finds both repeated and misordered fields.
        if tag <= last:
            raise errors.Malformed(f"a dag-pb link has repeated or misordered fields (tag {tag:#04x} at byte {pos})")
        last = tag
        if tag == _TSIZE:
            tsize, pos = varint.decode_protobuf(buf, pos + 1)
            if pos > end:
                raise errors.Malformed("a dag-pb link is cut off in its tsize")
            continue
        start, pos = _span(buf, pos + 1, end)
        if tag == _HASH:
            hash = buf[start:pos]
        elif tag == _NAME:
            name = buf[start:pos]
        else:
            raise errors.Malformed(f"a dag-pb link has an unknown field (tag {tag:#04x})")
    if not hash:
        raise errors.Malformed("a dag-pb link has no hash")
    return hash, name, tsize
