"""The table of features and the versions that have them.

Every version relays and saves a member's `version`, so the table answers without a request, also for members that are
down. A new feature gets a row here, and the next minor version (`version.py`).

Up to 0.2, features arrived without a new version. So a node below a feature's version may have it all the same, and
`node/members/features.py` and `gateway/common/node_api/features.py` find out by a trial request.
"""

from __future__ import annotations

import enum
import functools
import re
from collections.abc import Iterable
from typing import Protocol

from p2pfs import errors


@enum.unique
class Feature(enum.Enum):
    """What an older node may lack: its name in messages, the version from which all nodes have it, and what it adds.

    That is verbs, and fields of `BucketInfo`, which `Backend.update_bucket` then refuses while a member is too old.
    """

    BUCKETS = "buckets", (0, 2), (
        "CHANGE COMPOSE CREATEBUCKET DELETEBUCKET ENTER FOUND KEEP KEYS LEARN LISTOBJECTS NEWEST OBJECT PUTOBJECTS "
        "ROWS SIGNER SNAPSHOT"
    )
    LEDGER_RECOVERY = "ledger backups and recovery", (0, 2), "ACCEPTLOSS CONFLICTS DUMP LEADER LOAD RAFT"
    OBJECT_BATCHES = "batches of objects", (0, 2), "LEAVES OBJECTS WRITE"
    BATCHES_OF_ANY_SIZE = "batches of large blocks", (0, 2), ""
    DIRECT_TRANSFERS = "direct transfers", (0, 2), "POUR TAKE"
    SOCKET_UPLOADS = "uploads from a client's connection", (0, 2), ""
    HTTP_API = "the HTTP API", (0, 2), "ADMIT BROWSE REPIN SHARDS TOKEN TRAFFIC TRANSFERS UNPINS"
    DIRECTORY_UPDATES = "updates of directories", (0, 2), "BLOCK RESOLVE"
    PIN_VERSIONS = "listing and removing versions", (0, 2), "PAGE REMOVE VERSIONS"
    PIN_EXPIRY = "pin expiry and df", (0, 2), "ROOM"
    MAINTENANCE = "can-stop, doctor and raise", (0, 2), "CANSTOP FACTS RAISE"
    REVERSE_DIAL = "reverse connections", (0, 2), "LEND"
    CATALOG_SNAPSHOTS = "catalog snapshots", (0, 2), "CATALOG"
    DISKS = "several disks", (0, 2), "DISK DISKS"
    PARITY = "parity", (0, 2), "CONVERT LOCATE PARITY PLACE PLACES"
    SHARE_LINKS = "share links", (0, 2), "SHARED SHARES"
    ENCRYPTED_BUCKETS = "server-side encryption", (0, 2), "encryption"
    WEBSITES = "a website", (0, 2), "website"
    NOTIFICATIONS = "event notification", (0, 2), "notifications"
    LIFECYCLE_FILTERS = "a lifecycle rule with a filter by tag or size", (0, 2), ""
    MASTER_KEYS = "master keys", (0, 3), "KEYRING KMS"
    DECRYPTION = "reading encrypted objects", (0, 3), "ENCRYPTS OBJECTKEY OBJECTWITHKEY POURPLAIN READPLAIN STATOBJECT"
    RECOVERY = "recovery kits and the recovery of disks", (0, 3), "IMPACT KIT RECOVER"
    CONDITIONAL_UPLOADS = "a condition on CreateMultipartUpload", (0, 4), ""
    MIRRORS = "a mirror", (0, 5), "FOLLOW MIRRORS PULL"
    BOUND_PARTS = "binding the parts of encrypted objects", (0, 5), ""
    SESSIONS = "temporary credentials and single sign-on", (0, 6), ""
    MOUNTS = "mounts", (0, 7), "FOLDER"
    ADMINISTRATION = "alerts, apply or the role restic", (0, 8), "ALERTS APPLY"
    PROMOTED_HISTORY = "keeping a mirror's history after its promotion", (0, 9), ""
    DEFERRED_HEADS = "sending headers with the content", (0, 9), "POURHEAD"
    HISTORY = "the history of a node", (0, 9), "HISTORY"
    """Early builds of 0.9 lack it. Only a node's own gateway asks for it."""
    RUNS = "runs of blocks", (0, 9), "STOW TAKES"
    """Early builds of 0.9 lack it, so nodes go by HELLO, and gateways by the verbs of their node."""
    ACCEPTANCE = "accepting a restored state", (0, 9), "ACCEPT"
    """Early builds of 0.9 lack it too. Only `p2pfs-node accept` sends it, and goes by its own node's response."""
    NOTES = "the notes of versions", (0, 10), "NOTES PRIVATEOBJECT"
    FINISHED_ROUNDS = "recording that a mirror's round has finished", (0, 10), ""
    VERIFIED_REMOVALS = "verifying copies for a member", (0, 10), ""
    RECALL = "logouts and the recall of leases", (0, 10), "LINKS LOGOUT RECALL"

    def __init__(self, title: str, since: tuple[int, int], adds: str) -> None:
        self.title, self.since, self.adds = title, since, adds.split()

    @classmethod
    def that_adds(cls, name: str) -> Feature | None:
        """Return the feature that added a verb or a bucket setting, or None if that needs none."""
        return next((it for it in cls if name in it.adds), None)

    def is_in(self, version: str) -> bool:
        """Return whether every node of this version has the feature. An unknown version has none."""
        return _parse_version(version) >= self.since


@functools.lru_cache(64)  # a peer's features are checked for each block
def _parse_version(version: str) -> tuple[int, int]:
    match = re.match(r"([0-9]{1,9})\.([0-9]{1,9})", version)
    return (int(match[1]), int(match[2])) if match else (0, 0)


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


def lacking(feature: Feature, members: Iterable[Versioned]) -> list[str]:
    """Return the names of the members for which `require` refuses the feature."""
    return sorted(it.name for it in members if it.state != "left" and not feature.is_in(it.version))


def require(feature: Feature, members: Iterable[Versioned]) -> None:
    """Raise Refused if a member that has not left is too old for the feature, or its version is unknown."""
    if older := lacking(feature, members):
        major, minor = feature.since
        raise errors.Refused(
            f"{feature.title} needs p2pfs {major}.{minor} or newer on every member; upgrade {', '.join(older)}"
        )


def explain_unknown_verb(error: errors.UnknownVerb) -> errors.UnknownVerb:
    """Turn a node's `'VERB' is not one of ...` into the error for a user."""
    verb = str(error).partition(" ")[0].strip("'")
    needed = f" ({feature.title})" if (feature := Feature.that_adds(verb)) else ""
    return errors.UnknownVerb(
        f"the node is of an older version, which does not know {verb} yet{needed}; upgrade it, or ask a newer one"
    )
