"""Asks the node what a share link opens. Nothing is cached, so that a revocation acts at once."""

from __future__ import annotations

from typing import NamedTuple

from p2pfs.buckets.rows import parse_object
from p2pfs.formats.ipld.cid import CID
from p2pfs.gateway.common.node_client import NodeClient
from p2pfs.gateway.files.file_rows import FileRow, entry_row, name_in, object_row
from p2pfs.protocol import wire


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
    is_private: bool = False
    """Whether other users could not read it when it was stored."""

    def path_of(self, row: FileRow) -> str:
        """Return the path of a row below this folder."""
        return name_in(row.path).removeprefix(self.prefix)

    def row(self, node: NodeClient, name: str) -> FileRow:
        """Describe this file or stored directory. Raises the errors of reading."""
        if self.object:
            return object_row("", parse_object(name, self.object), 0)
        assert self.cid is not None
        return entry_row(node, name, self.cid, self.size)


def open_link(node: NodeClient, secret: str, path: str) -> Opened:
    """Return what is at a path below a link. Raises NotFound, and Unready without a Raft majority."""
    return wire.decode_body(Opened, node.transport.call("SHARED", wire.dump_json({"secret": secret, "path": path})))
