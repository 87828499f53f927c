"""Sends the notes of a version after its content, if the node knows them."""

import contextlib
from collections.abc import Callable
from typing import Any

from p2pfs import errors
from p2pfs.client.rpc.calls import Calls
from p2pfs.client.rpc.deadline import Deadline
from p2pfs.client.rpc.request_stream import RequestStream
from p2pfs.local.file_selection import FileSelection
from p2pfs.pins.verbs import NOTES, ByRef, StoreOptions

EMPTY_FILE = "bafkqaaa"
"""A CID that holds its content, so that asking about it reads no block."""


def announce(calls: Calls, options: StoreOptions, deadline: Deadline) -> StoreOptions:
    """Return the options of a STORE that announce its notes. The node is asked first: a stream cannot be sent again."""
    return options._replace(notes=True) if options.pinned and are_known(calls, deadline) else options


def are_known(calls: Calls, deadline: Deadline) -> bool:
    """Return whether the node can keep notes, and mark objects as private."""
    if not calls.knows_notes:
        with contextlib.suppress(errors.UnknownVerb):
            calls.call(deadline, NOTES, ByRef(EMPTY_FILE))
            calls.knows_notes = True
    return calls.knows_notes


def send(
    out: RequestStream[Any], options: StoreOptions, selection: FileSelection, seal: Callable[[bytes], bytes] = bytes
) -> None:
    """Send the notes if they were announced."""
    if options.notes:
        out.buffer_record("NOTES", sum(it.is_flaw for it in selection.skipped), body=seal(selection.notes.encode()))
