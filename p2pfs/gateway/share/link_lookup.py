"""Asks the node what a share link opens. Nothing is cached, so that a revocation acts at once."""

from __future__ import annotations

from typing import NamedTuple

from p2pfs import errors
from p2pfs.core.ipld.cid import CID
from p2pfs.core.protocol import wire
from p2pfs.gateway.common.node_client import NodeClient


class Opened(NamedTuple):
    """A file or folder that a visitor may read."""

    name: str
    """The name of what is shared as a whole."""
    expires: int
    cid: CID | None = None
    """The file or stored directory."""
    size: int | None = None
    """None for a folder."""
    prefix: str = ""
    """A folder of pin names, or `s3://BUCKET/PREFIX`; it ends in a slash."""
    is_bucket: bool = False
    """Whether `prefix` is in a bucket. Old versions allowed pin names that look so."""
    object: str = ""
    """The value of an object's ledger row."""
    pinned: float = 0
    """The Unix time of the pin that contains `cid`."""


def open_link(node: NodeClient, secret: str, path: str) -> Opened:
    """Return what is at a path below a link. Raises NotFound, and Unready without a Raft majority."""
    try:
        return wire.decode_body(Opened, node.call("SHARED", wire.dump_json({"secret": secret, "path": path})))
    except errors.UnknownVerb:
        raise errors.Unready("the node is older than its gateway, and has no share links; restart it") from None
