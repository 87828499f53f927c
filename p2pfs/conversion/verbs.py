"""The verbs that give stored content another redundancy policy (docs/internals/PARITY.md)."""

from typing import Annotated, NamedTuple

from p2pfs.formats.json_records import between
from p2pfs.formats.stripes.status_records import Backlog
from p2pfs.pins.verbs import Replicas
from p2pfs.protocol.rights import Right
from p2pfs.protocol.verbs import MAX_MESSAGE, Streaming
from p2pfs.repair.verbs import AuditStep


class ConvertRequest(NamedTuple):
    """Has either `parity` or `replicas`. Without `refs`, it is for everything."""

    parity: str | None = None
    replicas: Replicas | None = None
    refs: tuple[str, ...] = ()
    wait: bool = False


class Converted(NamedTuple):
    """The result of `convert`. The last three fields are those of `Backlog`."""

    policy: str
    changed: int
    """The pins and versions of objects that had another policy, or took more space than theirs needs."""
    pending: int
    pending_bytes: int
    waits_for: str


class RaiseRequest(NamedTuple):
    """By default for all pins, and to the cluster's setting."""

    ref: str | None = None
    replicas: Annotated[int, between(1, 1024)] | None = None


class Raised(NamedTuple):
    """The pins whose replica count was raised."""

    pins: int
    replicas: int


CONVERT = Streaming("CONVERT", ConvertRequest, Backlog, Converted, Right.ADMINISTER, MAX_MESSAGE)
RAISE = Streaming("RAISE", RaiseRequest, AuditStep, Raised, Right.STORE, MAX_MESSAGE)
