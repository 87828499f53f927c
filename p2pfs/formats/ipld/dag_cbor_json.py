"""Reads the links in dag-json and dag-cbor blocks (IPLD specs/codecs). Their other content is not interpreted.

A link is `{"/": "CID"}` in dag-json, and tag 42 with a zero byte and the binary CID in dag-cbor.
"""

import contextlib
import gc
import json
from collections.abc import Iterator, Sequence
from typing import Any, NoReturn

lazy import cbor2

from p2pfs import errors
from p2pfs.formats.ipld.cid import CID, DAG_CBOR
from p2pfs.formats.ipld.multihash import Buffer

MAX_DEPTH = 400
"""Limit on the nesting of lists and maps."""
_TAG_CID = 42
_OTHER_TAGS = (*range(6), 25, *range(28, 31), *range(35, 38), 43, 52, 54, 100, 256, 258, 260, 261, 1004, 43000, 55799)
"""Tags that cbor2 would interpret, such as dates, regular expressions and cyclic references. dag-cbor forbids them."""


def parse(cid: CID, block: Buffer) -> tuple[Any, list[CID]]:
    """Return a block's value, with links as CIDs, and the list of its links in order. Raises Malformed, Busy."""
    links: list[CID] = []
    try:
        with _gc_paused():
            return (_parse_cbor if cid.codec == DAG_CBOR else _parse_json)(bytes(block), links), links
    except (errors.BadCid, cbor2.CBORError, ValueError, RecursionError, MemoryError) as error:
        if isinstance(error.__cause__ or error, MemoryError):
            # Malformed would be final. Nor may the process exit, since it would meet the same block again.
            raise errors.Busy(f"there is not enough memory to read {cid}") from None
        raise errors.Malformed(f"{cid} cannot be read: {str(error.__cause__ or error)[:300]}") from None


def follow(cid: CID, block: Buffer, names: Sequence[bytes]) -> tuple[CID, int]:
    """Follow a path inside a block to the first link; return the link and the number of names consumed.

    Raises NotFound if the path does not exist, and Unsupported if it ends at a value that is not a link.
    """
    value, _ = parse(cid, block)
    for count, name in enumerate(names, 1):
        text = name.decode("utf-8", "surrogateescape")
        if isinstance(value, dict) and text in value:
            value = value[text]
        elif isinstance(value, list) and text.isascii() and text.isdigit() and int(text[:10]) < len(value):
            value = value[int(text[:10])]
        else:
            raise errors.NotFound(f"there is no {text[:80]!r} in {cid}")
        if isinstance(value, CID):
            return value, count
    raise errors.Unsupported(f"a path has to end at a block; this one ends at a value inside {cid}")


def _parse_cbor(block: bytes, links: list[CID]) -> Any:
    def link(tag: cbor2.CBORTag, _: bool) -> CID:
        if tag.tag != _TAG_CID or not isinstance(tag.value, bytes) or not tag.value.startswith(b"\0"):
            raise ValueError(f"tag {tag.tag} is not a link")
        links.append(CID.decode(tag.value[1:]))
        return links[-1]

    return cbor2.loads(
        block, tag_hook=link, semantic_decoders=dict.fromkeys(_OTHER_TAGS, _reject_tag), max_depth=MAX_DEPTH,
        allow_indefinite=False, strict_hashable_types=True,
    )


def _reject_tag(*_: Any) -> NoReturn:
    raise ValueError("dag-cbor allows only the link tag")


def _parse_json(block: bytes, links: list[CID]) -> Any:
    def link(value: dict[str, Any]) -> Any:
        if len(value) == 1 and isinstance(value.get("/"), str):
            links.append(CID.parse(value["/"]))
            return links[-1]
        return value

    return json.loads(block, object_hook=link)


@contextlib.contextmanager
def _gc_paused() -> Iterator[None]:
    """Pause Python's garbage collector, which would spend 6 s rescanning a hostile block's million small lists."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()
