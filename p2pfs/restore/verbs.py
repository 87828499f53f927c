"""The verbs that bring rows back: from a backup, from a discarded history, or with a new MAC."""

import re
from typing import Annotated, Any, NamedTuple

from p2pfs.buckets.master_keys.verbs import KeyRequest, kms
from p2pfs.formats.json_records import matches
from p2pfs.protocol.rights import Right
from p2pfs.protocol.verbs import MAX_MESSAGE, NOTHING, Progress, Streaming

DISPLACED = "displaced-"
"""Prefix of the history name of conflicts that preserve what an import or a restore replaced."""
_History = Annotated[str, matches(re.compile(f"{DISPLACED}[0-9a-f]{{8}}"), f"{DISPLACED} and 8 hex digits")]


class LoadRequest(NamedTuple):
    """Rows of a backup, as `Row.to_wire` gives them."""

    rows: list[Any]
    displaced: _History
    """The name of the history under which the rows that they displace are kept."""
    force: bool = False
    partial: bool = True


class RowResult(NamedTuple):
    """The outcome for one bucket, access key, object or version."""

    kind: str
    """`bucket`, `key` (an access key), `object`, `version` or `pin`; for conflicts also `upload` or `part`."""
    name: str
    version_id: str
    outcome: str
    """The name of a count in `Merged`."""
    reason: str = ""
    displaced: int = 0


class Loaded(NamedTuple):
    """The outcome for each row."""

    rows: list[RowResult]


class ConflictsRequest(NamedTuple):
    """Selects conflicts. A restore needs `displaced`, as in `LoadRequest`."""

    scope: str = ""
    history: str = ""
    force: bool = False
    displaced: _History | None = None


class Conflict(NamedTuple):
    """An acknowledged change that exists only in a discarded history."""

    history: str
    kind: str
    name: str
    version_id: str
    change: str
    """`write`, `delete-marker` or `remove`."""
    cid: str | None
    size: int
    written: float | None


class Rebound(NamedTuple):
    """The versions of objects that got a new MAC of their parts, and those that could not."""

    bound: int
    refused: int
    reasons: list[str]
    """For the first that were refused, the name and the reason."""


LOAD = Streaming("LOAD", LoadRequest, Progress, Loaded, Right.ADMINISTER, MAX_MESSAGE)
LIST_CONFLICTS = Streaming("CONFLICTS list", ConflictsRequest, Conflict, NOTHING, Right.ADMINISTER, MAX_MESSAGE)
RESTORE_CONFLICTS = Streaming("CONFLICTS restore", ConflictsRequest, RowResult, NOTHING, Right.ADMINISTER, MAX_MESSAGE)
DISCARD_CONFLICTS = Streaming("CONFLICTS discard", ConflictsRequest, RowResult, NOTHING, Right.ADMINISTER, MAX_MESSAGE)
KMS_REBIND = kms("rebind", KeyRequest, Rebound)
"""Its `name` is `s3://BUCKET/PREFIX`."""
