"""What a store answers, with what the client itself knows of it."""

from __future__ import annotations

import os
from typing import Any

from p2pfs.client import answers
from p2pfs.client.extra_fields import Grown
from p2pfs.client.parsing import parse
from p2pfs.core.file_selection import FileSelection, LeftOut


class Stored(Grown, answers.Stored):
    """The receipt of a store: what is where, durably."""

    left_out: list[LeftOut] = []  # noqa: RUF012 - each receipt brings its own
    """What of a directory is not in it, though it was wanted; and files that were written to all the time."""

    lost: list[str] = []  # noqa: RUF012
    """`executable` or `private`: what some files are, and what they will not be when they are fetched; `preserve` keeps
    it."""


def receipt(answer: dict[str, Any], choice: FileSelection, top: bytes = b"") -> Stored:
    """The node's answer to a store of what is at `top`. Raises ProtocolError."""
    stored = parse(Stored, answer)
    # The node knows paths from the name of what is stored on.
    above = os.fsdecode(top)
    by_node = [one._replace(path=above + "".join(one.path.partition("/")[1:])) for one in stored.left_out]
    return stored._replace(left_out=[*choice.left_out, *by_node], lost=choice.lost)
