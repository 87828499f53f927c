"""Combines the node's response to a store with what the client knows about skipped files."""

from __future__ import annotations

import os
from typing import Any

from p2pfs.client import answers
from p2pfs.client.parity_answers import Survives
from p2pfs.core.extra_fields import ExtraFields
from p2pfs.core.file_selection import FileSelection, SkippedEntry
from p2pfs.core.json_records import decode
from p2pfs.core.pattern_check import UnmatchedPattern


class Stored(ExtraFields, answers.Stored):
    """The result of a store: what was written durably, and where."""

    left_out: list[SkippedEntry] = []  # noqa: RUF012 - each receipt brings its own
    """Selected entries of a directory that could not be stored or belong to a node, and files that kept changing."""

    lost: list[str] = []  # noqa: RUF012
    """Properties of some files (`executable`) that a download will not restore unless `preserve` is used."""

    disk_replicas: int | None = None
    """The replicas that the nodes aim for by using several disks each, if any do. `replicas` then counts nodes."""

    coding: str | None = None
    """With parity, `K+M[,MAP][,pending]`. MAP is the CID of the stripe map, if any stripe was written. `pending` means
    that some leaves got replicas instead, and are converted later."""

    survives: Survives | None = None
    """The failures that the stripes could survive when they were written. None if there are none."""

    excluded: int = 0
    """The number of entries that patterns or `one_file_system` excluded. A directory counts as one."""

    excluded_paths: list[str] | None = None
    """After a dry run, those entries. Directories end with a slash."""

    unmatched: list[UnmatchedPattern] = []  # noqa: RUF012
    """Exclude patterns that matched nothing. Of those in files, only the ones that seem to be mistakes."""


def parse_receipt(response: dict[str, Any], selection: FileSelection, top: bytes = b"") -> Stored:
    """Parse the node's response to a store of the path `top`. Raises ProtocolError."""
    stored = decode(Stored, response)
    # The node's paths start with the root's name, so replace that with the local path.
    prefix = os.fsdecode(top)
    node_skipped = [one._replace(path=prefix + "".join(one.path.partition("/")[1:])) for one in stored.left_out]
    return stored._replace(
        left_out=[*selection.skipped, *node_skipped], lost=selection.lost_modes, excluded=selection.excluded,
        excluded_paths=selection.excluded_paths, unmatched=selection.unmatched,
    )
