"""Combines the node's response to a store with what the client knows about skipped files."""

import os
from typing import NamedTuple

from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.stripes.status_records import Survival
from p2pfs.local.file_selection import FileSelection, SkippedEntry
from p2pfs.local.pattern_check import UnmatchedPattern
from p2pfs.pins.verbs import Receipt


class Stored(NamedTuple):
    """The result of a store: what was written durably, and where."""

    cid: CID
    name: str
    size: int
    sha256: str | None
    """SHA-256 of the file in hex, as sha256sum prints it. None for a directory."""
    blocks: int
    new_blocks: int
    new_bytes: int
    """Bytes of the blocks that no node had before."""
    replicas: int
    """The lowest number of durable replicas of any block."""
    nodes: list[str]
    """Names of the nodes that hold some of the blocks."""
    link: str | None = None
    """For encrypted content, the link to use instead of the CID. It may contain the key.

    `cid`, `blocks` and the other fields then describe the ciphertext, `size` is the plaintext size, and `sha256` is
    None.
    """
    left_out: list[SkippedEntry] = []  # noqa: RUF012 - never changed in place
    """Selected entries of a directory that could not be stored or belong to a node, and files that kept changing."""
    lost: list[str] = []  # noqa: RUF012 - never changed in place
    """Properties of some files (`executable`) that a download will not restore unless `preserve` is used."""
    disk_replicas: int | None = None
    """The replicas that the nodes aim for by using several disks each, if any do. `replicas` then counts nodes."""
    coding: str | None = None
    """With parity, `K+M[,MAP][,pending]`. MAP is the CID of the stripe map, if any stripe was written. `pending` means
    that some leaves got replicas instead, and are converted later."""
    survives: Survival | None = None
    """The failures that the stripes could survive when they were written. None if there are none."""
    excluded: int = 0
    """The number of entries that patterns or `one_file_system` excluded. A directory counts as one."""
    excluded_paths: list[str] | None = None
    """After a dry run, those entries. Directories end with a slash."""
    unmatched: list[UnmatchedPattern] = []  # noqa: RUF012 - never changed in place
    """Exclude patterns that matched nothing. Of those in files, only the ones that seem to be mistakes."""
    sent_bytes: int = 0
    """The bytes of `size` that were sent to the node, before any compression, or that it read from the files."""
    reused_bytes: int = 0
    """The other bytes, which the cluster had already."""
    better_chunker: str | None = None
    """A chunker with which this version would have shared most of its space with the previous one."""
    version: str | None = None
    """The ID of the name's version, for `NAME@ID` and `if_version`."""
    is_unchanged: bool = False
    """Whether that version was the newest already, and is now confirmed."""
    directory: str | None = None
    """The stored directory in which the name lies, if any. `version` is then one of that."""


def parse_receipt(receipt: Receipt, selection: FileSelection, top: bytes = b"") -> Stored:
    """Add what the client knows to the node's response to a store of the path `top`."""
    # The node's paths start with the root's name, so replace that with the local path.
    prefix = os.fsdecode(top)
    node_skipped = [SkippedEntry(prefix + "".join(path.partition("/")[1:]), *rest) for path, *rest in receipt.left_out]
    return Stored(**receipt._asdict())._replace(
        left_out=[*selection.skipped, *node_skipped], lost=selection.lost_modes, excluded=selection.excluded,
        excluded_paths=selection.excluded_paths, unmatched=selection.unmatched,
        sent_bytes=receipt.size - receipt.reused_bytes,
    )
