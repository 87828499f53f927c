"""The report of an audit pass, and the queue of requests through which callers wait for one."""

from collections.abc import Callable
from dataclasses import dataclass, field

from p2pfs import errors, green
from p2pfs.formats.ipld.cid import CID
from p2pfs.repair.audit.lost_pins import DamagedPin
from p2pfs.repair.resync_queue import ZERO_AMOUNT, Amount


@dataclass
class AuditReport:
    """The results of a pass, filled in as it runs."""

    pins: int = 0
    blocks: int = 0
    """The number of distinct live blocks."""
    bytes: int = 0
    fetched: Amount = ZERO_AMOUNT
    given_up: Amount = ZERO_AMOUNT
    collected: Amount = ZERO_AMOUNT
    waiting: Amount = ZERO_AMOUNT
    """Garbage that is not collected yet: too recent, blocked, or retained for `restore`."""
    refused: Amount = ZERO_AMOUNT
    """The part of it that a disk did not remove."""
    unreadable: list[CID] = field(default_factory=list)
    gc_blocker: str = ""
    """Why garbage collection was blocked."""
    has_more_garbage: bool = False
    """Whether there is more garbage than one pass collects."""
    seconds: float = 0.0
    sole_replicas: Amount = ZERO_AMOUNT
    """Live blocks that no other member reports having. Set only if the request asked for it."""
    affected_pins: list[DamagedPin] = field(default_factory=list)
    """The pins that reference those blocks, as far as they were looked up."""


class AuditRequest:
    """A request for an audit pass. `done` is set when the pass has finished or failed."""

    def __init__(self, is_dry: bool, is_walk: bool, is_stop_check: bool = False, empty_until_ms: int = 0) -> None:
        self.is_dry = is_dry
        self.is_walk = is_walk
        self.is_stop_check = is_stop_check
        self.empty_until_ms = empty_until_ms
        self.kind = is_dry, is_walk, is_stop_check, empty_until_ms
        """One pass serves all requests of a kind."""
        self.done = green.Event()
        self._report: AuditReport | None = None
        self._error: errors.P2pfsError | None = None

    def succeed(self, report: AuditReport) -> None:
        """Complete the request with a report, and wake the caller."""
        self._report = report
        self.done.set()

    def fail(self, error: errors.P2pfsError) -> None:
        """Complete the request with an error, because the pass failed or will not run."""
        self._error = error
        self.done.set()

    @property
    def report(self) -> AuditReport:
        """The report, available once `done` is set. Raises the error of a failed pass."""
        if self._report is None:
            raise self._error or errors.InternalError("the pass has not finished")
        return self._report


class AuditQueue:
    """The requests that wait for a pass."""

    def __init__(self, arrived: green.Signal) -> None:
        self._arrived = arrived
        self._requests: list[AuditRequest] = []

    def __len__(self) -> int:
        return len(self._requests)

    def submit(self, request: AuditRequest) -> AuditRequest:
        """Queue a request, and return it."""
        self._requests.append(request)
        self._arrived.notify()
        return request

    def serve(self, run_pass: Callable[[AuditRequest], AuditReport]) -> None:
        """Run one pass for the oldest request and all others of its kind. Raises what the pass raises."""
        requests = [request for request in self._requests if request.kind == self._requests[0].kind]
        try:
            report = run_pass(requests[0])
        except BaseException as error:
            reason = errors.InternalError(f"the audit failed: {error!r}; see the node's log")
            for request in requests:
                request.fail(error if isinstance(error, errors.P2pfsError) else reason)
            raise
        finally:
            self._requests = [request for request in self._requests if request not in requests]
        for request in requests:
            request.succeed(report)

    def close(self) -> None:
        """Fail the requests that still wait."""
        for request in self._requests:
            request.fail(errors.Interrupted("the node is stopping"))
