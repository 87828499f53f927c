"""The messages of FOLDER, which lists the names of pins or the keys of a bucket as folders."""

from __future__ import annotations

from typing import Annotated, Any, NamedTuple

from p2pfs.buckets.names import check_text
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.json_records import satisfies

MAX_ENTRIES = 1000
_Text = Annotated[str, check_text]
_Limit = Annotated[int, satisfies(lambda it: 1 <= it <= MAX_ENTRIES, f"from 1 to {MAX_ENTRIES}")]


class FolderRequest(NamedTuple):
    """Selects a page, as `core/meta/folder_scan.Scan` does."""

    bucket: _Text = ""
    """Empty for pins."""
    folder: _Text = ""
    start: _Text = ""
    limit: _Limit = MAX_ENTRIES
    begins: _Text = ""
    with_deleted: bool = False
    """Also list the keys that have only older versions."""
    is_lookup: bool = False
    """Whether the caller looks for the name `start`, and takes a page without it as proof that it does not exist."""


class FolderEntry(NamedTuple):
    """A subfolder, or the newest version of a pin or an object. The rows of PAGE and LISTOBJECTS also fit."""

    name: str
    """In full. That of a subfolder ends with a slash."""
    cid: CID | None = None
    size: int = 0
    created: float = 0.0
    is_folder: bool = False
    has_folder: bool = False
    """Whether there is also a subfolder of this name."""
    is_encrypted: bool = False
    content: dict[str, Any] | None = None
    """What OBJECTKEY would return."""
    error: str = ""
    """Why an encrypted object's key is unavailable."""


class FolderPage(NamedTuple):
    """The response."""

    entries: list[FolderEntry]
    next: str | None
    """The `start` of the next page, or null. A page before the last may be short or empty."""
