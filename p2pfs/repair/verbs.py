"""What members ask each other for the sake of repair, and what the audit and the scrub report."""

from typing import Annotated, NamedTuple

from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.json_records import between
from p2pfs.protocol.rights import Right
from p2pfs.protocol.verbs import MAX_SMALL, NOTHING, Verb

_Age = Annotated[float, between(0, 1e9)]


class RepairState(NamedTuple):
    """The fields of the response to HEALTH on which the repair of other members depends."""

    lacks_records: bool
    """Whether its catalog has lost pins."""
    missing_shards: str
    """This and the next are sets, as in `audit/affected_shards.py`."""
    lost_shards: str
    is_busy: bool = True
    """Whether it serves clients."""
    is_stuck: bool = False
    relied_s: _Age | None = None
    """For how long its oldest uncommitted write has relied on its copies."""
    places_caller: bool = False
    """Whether its writes may still put copies on the node that asks."""
    borrowed_s: _Age | None = None
    """For how long its oldest snapshot or rename has been running, if it has one."""


class AuditStep(NamedTuple):
    """The progress of an audit pass, as passed to a `progress` callback."""

    phase: str
    """`walk`, `compare`, `repair` or `collect`; `ask` for `can_stop`, and `raise` for `raise_copies`."""
    done: int
    """Progress in this phase, out of `total`."""
    total: int
    fetched_bytes: int
    """Bytes fetched since the node started."""
    left_bytes: int
    """Bytes still to fetch, as far as is known yet."""


class ScrubStep(NamedTuple):
    """The progress of a scrub."""

    done: int
    """Shards scrubbed, out of `total`."""
    total: int
    blocks: int
    bytes: int
    bad_blocks: int


class Scrubbed(NamedTuple):
    """The result of a scrub."""

    blocks: int
    bytes: int
    bad_blocks: int
    """Corrupt replicas, which are now all in quarantine."""
    healed_blocks: int
    """Corrupt replicas that were fetched again."""
    seconds: float
    is_done: bool
    """False if the scrub has only started."""


class ScrubState(NamedTuple):
    """The state of the scrub, as shown by `status`."""

    oldest_s: float | None
    """Upper bound on the time since any block was last verified, or None if unknown."""
    period_s: float
    blocks: int
    """Blocks read since the node started."""
    bytes: int
    bad_blocks: int
    is_running: bool
    done: int | None = None
    """Shards scrubbed, out of `total`, while a requested scrub is running."""
    total: int | None = None


class After(NamedTuple):
    """Asks for the page that follows a CID, or for the first."""

    after: str = ""


class Maps(NamedTuple):
    """A page of stripe maps, in the order of their CIDs as text. It is empty at the end."""

    maps: list[CID]


DROPPEDMAPS = Verb("DROPPEDMAPS", After, Maps, Right.MEMBER, MAX_SMALL)
REPAIR_STATE = Verb("HEALTH", NOTHING, RepairState, Right.MEMBER, is_control=True)
