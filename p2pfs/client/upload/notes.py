"""Sends the notes of a version after its content."""

from collections.abc import Callable
from typing import Any

from p2pfs.client.rpc.request_stream import RequestStream
from p2pfs.local.file_selection import FileSelection
from p2pfs.pins.verbs import StoreOptions


def announce(options: StoreOptions) -> StoreOptions:
    """Return the options of a STORE that announce its notes. Only a pin has any."""
    return options._replace(notes=True) if options.pinned else options


def send(
    out: RequestStream[Any], options: StoreOptions, selection: FileSelection, seal: Callable[[bytes], bytes] = bytes
) -> None:
    """Send the notes if they were announced."""
    if options.notes:
        out.buffer_record("NOTES", sum(it.is_flaw for it in selection.skipped), body=seal(selection.notes.encode()))
