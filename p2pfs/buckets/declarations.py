"""The messages of APPLY, which gives buckets and access keys the settings of a file."""

from __future__ import annotations

from typing import Annotated, Literal, NamedTuple

from p2pfs.formats.json_records import at_most

MAX_DECLARATIONS = 1000
DOCUMENTS = ("policy", "cors", "lifecycle", "website", "notifications", "tags")
"""The settings whose values are JSON."""
SETTINGS = {
    "bucket": ("versioning", "lock", "quota", "parity", "encryption", *DOCUMENTS),
    "key": ("role", "buckets", "prefix", "name", "secret"),
}
NONE = "none"
"""The value that removes a setting. An empty one is refused, since it often comes from an unset variable."""


class Declaration(NamedTuple):
    """A section of the file."""

    kind: Literal["bucket", "key"]
    name: str
    settings: dict[str, str]


class ApplyRequest(NamedTuple):
    """The request."""

    declarations: Annotated[list[Declaration], at_most(MAX_DECLARATIONS)]
    dry_run: bool


class Applied(NamedTuple):
    """What happened to a bucket or an access key, or in a dry run would."""

    kind: str
    name: str
    outcome: str
    """`created`, `changed` or `unchanged`."""
    changes: list[str]
    """The settings that differed, each as `NAME = VALUE`. Long values are cut, and secrets hidden."""
    warnings: tuple[str, ...] = ()
    """Sentences on what the changes delete, expose, replace or make final."""
