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

_BEFORE = re.compile(r"0\.[0-8]\b")
_SAME = re.compile(r"0\.9\b")


@enum.unique
class Feature(enum.Enum):
    """What an older member may lack, and the version from which all nodes have it."""

    NOTES = "the notes of versions", (0, 10)
    FINISHED_ROUNDS = "recording that a mirror's round has finished", (0, 10)
    VERIFIED_REMOVALS = "verifying copies for a member", (0, 10)
    RECALL = "logouts and the recall of leases", (0, 10)
    INFORMED_HOLDERS = "the check that lets members collect garbage while others are away", (0, 10)
    PART_TIME = "members that are not always on", (0, 10)
    PACK_ORDER = "listing the blocks of a pack", (0, 10)
    DROPPED_MAPS = "listing the stripe maps that have lost their records", (0, 10)
    LIMITS = "certificates and tokens that are limited to prefixes", (0, 10)
    CURRENT_VERBS = "PUTBLOCKS, GETBLOCKS and today's names of verbs", (0, 10)
    """`cluster/former_block_verbs.py`, `Verb.former_name` and `Connection.has_current_verbs` go with this row."""

    def __init__(self, title: str, since: tuple[int, int]) -> None:
        self.since = since

    def is_in(self, version: str) -> bool:
        """Return whether every node of this version has the feature. An unknown version has none."""
        return _parse_version(version) >= self.since


@functools.lru_cache(64)
def _parse_version(version: str) -> tuple[int, int]:
    match = re.match(r"([0-9]{1,9})\.([0-9]{1,9})", version)
    return (int(match[1]), int(match[2])) if match else (0, 0)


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
    """Return whether a version number alone shows that a node is older than release 0.9.0."""
    return _BEFORE.match(version) is not None


def may_be_too_old(version: str) -> bool:
    """Like `is_too_old`, and also true for 0.9: the builds before that release had its number already."""
    return is_too_old(version) or _SAME.match(version) is not None


def too_old_message(node: str) -> str:
    """Return why a node is refused, and the upgrade step."""
    return (
        f"{node} runs a p2pfs older than release 0.9.0, which newer nodes refuse; stop all such nodes, upgrade them, "
        "and start them again. Their data stays readable"
    )
