"""Searches names, stored directories and their versions, a page at a time. The node's FIND does the work."""

from typing import NamedTuple

from p2pfs import errors
from p2pfs.formats.ipld.cid import begins_with_cid
from p2pfs.gateway.common.caller_node import CallerNode
from p2pfs.gateway.files.entry_sources import decode_cursor, encode_cursor
from p2pfs.gateway.files.file_entries import BY_CID, FileRow, described_row, is_folder
from p2pfs.pins.search.verbs import FIND, FindRequest, Match, Position, Unreadable
from p2pfs.protocol import wire

_SOURCE = "find"


class Matches(NamedTuple):
    """One page of matches. Only a row that a later version has changed or removed has a `version`."""

    rows: list[FileRow]
    next: str | None
    """The value of `after` for the next page; null on the last. A page before the last may be short or empty."""
    unreadable: Unreadable
    """What this page could not search."""


def find(node: CallerNode, pattern: str, folder: str, all_versions: bool, limit: int, after: str | None) -> Matches:
    """Return a page of what matches in a folder of pins. Raises NotFound, UsageError, Forbidden."""
    node.require_token("the results of a search inside directories")  # it reads far more than a listing does
    if not is_folder(folder):
        raise errors.UsageError(f"the path of a folder ends with a slash, unlike {folder[:200]!r}")
    request = FindRequest(pattern, folder.removeprefix(BY_CID), all_versions, limit, _position_in(after))
    matches = node.transport.calls.rows(node.transport.deadline(), FIND, request)
    rows = [row for row in (_row(match, folder) for match in matches) if row.path != folder]
    unreadable, position = matches.end
    following = None if position is None else encode_cursor(_SOURCE, wire.encode_body(position).decode())
    return Matches(rows, following, unreadable)


def _position_in(cursor: str | None) -> Position | None:
    if not cursor:
        return None
    try:
        return wire.decode_body(Position, decode_cursor(cursor)[1].encode("utf-8", "surrogateescape"))
    except errors.ProtocolError:
        raise errors.UsageError("after must be the `next` value of the previous page") from None


def _row(match: Match, folder: str) -> FileRow:
    path = BY_CID + match.path if folder.startswith(BY_CID) and begins_with_cid(match.path) else match.path
    if match.type == "folder":
        row = FileRow("", f"{path}/", "folder", "prefix")
    else:
        row = described_row(path, match.type, match.size, match.cid)._replace(
            kind="pin" if match.ref == str(match.root) else "entry", modified=match.created,
            version=None if match.is_current else str(match.root),
        )
    return row._replace(name=path.removeprefix(folder))
