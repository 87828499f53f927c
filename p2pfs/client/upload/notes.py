"""Sends the notes of a version after its content, if the node knows them."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from p2pfs import errors
from p2pfs.client.rpc.calls import Calls
from p2pfs.client.rpc.deadline import Deadline
from p2pfs.client.rpc.request_stream import RequestStream
from p2pfs.core.file_selection import FileSelection

EMPTY_FILE = "bafkqaaa"
"""A CID that holds its content, so that asking about it reads no block."""


def announce(calls: Calls, options: dict[str, Any], deadline: Deadline) -> dict[str, Any]:
    """Return the options of a STORE that announce its notes. The node is asked first: a stream cannot be sent again."""
    if not options.get("pinned", True):
        return options
    if not calls.knows_notes:
        try:
            calls.request(deadline, "NOTES", EMPTY_FILE)
        except errors.UnknownVerb:
            return options
        calls.knows_notes = True
    return {**options, "notes": True}


def send(
    out: RequestStream, options: dict[str, Any], selection: FileSelection, seal: Callable[[bytes], bytes] = bytes
) -> None:
    """Send the notes if they were announced."""
    if options.get("notes"):
        out.buffer_record("NOTES", sum(it.is_flaw for it in selection.skipped), body=seal(selection.notes.encode()))
