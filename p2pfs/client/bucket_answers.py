"""Typed results of listing and moving the objects of a bucket."""

from __future__ import annotations

from typing import NamedTuple

from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.ipld.tree_change import Change
from p2pfs.local.file_selection import SkippedEntry
from p2pfs.local.pattern_check import UnmatchedPattern


class ObjectVersion(NamedTuple):
    """A version of an object, or a delete marker."""

    name: str
    """The full key."""
    cid: CID | None
    """The REF of this version's content. None for a delete marker."""
    size: int
    """The size of the plaintext."""
    created: float
    """Unix time in seconds."""
    version: str
    """The version ID that S3 clients use."""
    is_latest: bool
    is_encrypted: bool
    """Whether `cid` gives ciphertext."""
    encryption: str | None = None
    """`AES256`, `aws:kms` or `SSE-C`."""
    ref: str | None = None
    """For an encrypted version, the REF to use in place of `cid`."""
    is_private: bool = False
    """Whether it was stored from a file that other users could not read."""


class StoredObjects(NamedTuple):
    """The result of storing a directory in a bucket."""

    name: str
    """`s3://BUCKET/PREFIX/`."""
    objects: int
    size: int
    left_out: list[SkippedEntry]
    """Entries that cannot be objects or could not be read, and files that kept changing."""
    empty_directories: int
    """The number of empty directories. They are not stored, because a bucket has only objects."""
    excluded: int
    """This and the next two are as in `Stored`."""
    excluded_paths: list[str] | None
    unmatched: list[UnmatchedPattern]


class FetchedObjects(NamedTuple):
    """The result of downloading a folder of a bucket. The counts are of files, as for an update."""

    path: str
    new: int
    changed: int
    same: int
    deleted: int
    kept: int
    folder_markers: int
    """Empty objects whose keys end with a slash. They become directories."""
    left_out: list[SkippedEntry]
    """The objects that cannot be files, each with its key as `path`; then those of `Updated.left_out`."""
    changes: list[Change] | None
    """In a dry run, what would be written and deleted."""
