"""The oldest release that a node works with, and the features that it lacks (CONTRIBUTING.md#compatibility).

Every node relays and saves a member's `version`, so the table answers without a request, also for members that are
down.
"""

import enum
import functools
import re
from collections.abc import Iterable

from p2pfs import errors
lazy from p2pfs.cluster.swim.member import Member

OLDEST_RELEASE = "0.10.0"
_UNKNOWN = (0, 0)


@enum.unique
class Feature(enum.Enum):
    """What a member of the last release lacks, and the version from which all nodes have it."""

    HISTORY = "the history of names, with authors and tags", (0, 11)
    """`catalog/former_records.py` and `Follow.knows_history` go with this row."""
    ENCRYPTED_PINS = "refusing the name of an encrypted pin", (0, 11)
    """`ConnectionPool.node_has` goes with this row."""

    def __init__(self, title: str, since: tuple[int, int]) -> None:
        self.since = since

    def is_in(self, version: str) -> bool:
        """Return whether every node of this version has the feature. An unknown version has none."""
        return _parse_version(version) >= self.since


@functools.lru_cache(64)
def _parse_version(version: str) -> tuple[int, int]:
    match = re.match(r"([0-9]{1,9})\.([0-9]{1,9})", version)
    return (int(match[1]), int(match[2])) if match else _UNKNOWN


def lacking(feature: Feature, members: Iterable[Member]) -> list[str]:
    """Return the names of the members that have not left and are too old for the feature, or of an unknown version."""
    return sorted(it.name for it in members if it.state != "left" and not feature.is_in(it.version))


def explain_unknown_verb(error: errors.UnknownVerb) -> errors.UnknownVerb:
    """Turn a node's `'VERB' is not one of ...` into the error for a user."""
    verb = str(error).partition(" ")[0].strip("'")
    return errors.UnknownVerb(
        f"the node is of an older version, which does not know {verb} yet; upgrade it, or ask a newer one"
    )


def is_too_old(version: str) -> bool:
    """Return whether a version is older than `OLDEST_RELEASE`. One that has no number is not."""
    return _UNKNOWN < _parse_version(version) < _parse_version(OLDEST_RELEASE)


def too_old_message(node: str) -> str:
    """Return why a node is refused, and the upgrade step."""
    return (
        f"{node} runs a p2pfs older than release {OLDEST_RELEASE}, which newer nodes refuse; stop all such nodes, "
        "upgrade them, and start them again. Their data stays readable"
    )
