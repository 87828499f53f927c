"""Decides from the members' gossiped versions whether a feature may be used.

Every version relays and saves a member's `version`, so the answer needs no request and also covers members that are
down.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Protocol

from p2pfs import errors

BUCKET_SERVICES = (0, 2)
"""The first version with server-side encryption, websites, notifications and lifecycle filters by tag and size."""


class Versioned(Protocol):
    """A member, or its row in the response to PEERS."""

    @property
    def name(self) -> str:
        """The member's name."""

    @property
    def state(self) -> str:
        """Its membership state."""

    @property
    def version(self) -> str:
        """Its version, or empty if that is unknown."""


def require_version(members: Iterable[Versioned], minimum: tuple[int, int], feature: str) -> None:
    """Raise Refused if a member that has not left is older than `minimum`, or its version is unknown."""
    older = sorted(it.name for it in members if it.state != "left" and _parse(it.version) < minimum)
    if older:
        raise errors.Refused(
            f"{feature} needs p2pfs {minimum[0]}.{minimum[1]} or newer on every member; upgrade {', '.join(older)}"
        )


def _parse(version: str) -> tuple[int, int]:
    match = re.match(r"([0-9]{1,9})\.([0-9]{1,9})", version)
    return (int(match[1]), int(match[2])) if match else (0, 0)
