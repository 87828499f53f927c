"""What a mirror needs of its source, and what all kinds of sources share."""

import enum
from collections.abc import Callable, Iterable
from typing import NamedTuple, Protocol

from p2pfs import green
from p2pfs.cluster.own_disks import current_members
from p2pfs.formats.redundancy import Redundancy
from p2pfs.mirror.copy_writer import Copy
from p2pfs.mirror.feed_verbs import Coverage
from p2pfs.mirror.node_services import MirrorSite
from p2pfs.mirror.source_rows import MAX_SIZE
from p2pfs.units import format_size


class Depth(enum.IntEnum):
    """How much a round does. Each includes the ones before it."""

    CHANGES = enum.auto()
    """Copy the changes that are cheap to find."""
    RETRY = enum.auto()
    """Try the failed rows again."""
    SYNC = enum.auto()
    """Copy all changes, whatever it takes to find them."""
    COMPARE = enum.auto()
    """Compare all rows."""
    VERIFY = enum.auto()
    """Check that the content of all rows is here, and count what is fetched again in `Progress.repaired`."""


class Period(NamedTuple):
    """By the mirror's clock: the copy has all that the source had at the start, and nothing from after the end."""

    start_ms: int
    end_ms: int


class Source(Protocol):
    """A cluster or an S3 server. The methods raise P2pfsError if it, or this cluster, cannot go on as a whole."""

    def buckets(self) -> list[str]:
        """Return the names of the buckets, which also tests the address and the credentials."""

    def sync(self, copy: Copy, depth: Depth) -> Period:
        """Make the copy equal to the source, and record the rows for which that fails. Note `compared_ms`."""

    def report(self, lag_ms: int, coverage: Coverage) -> None:
        """Tell the source how long ago the copy was complete, and what it is now. It raises nothing."""

    def close(self) -> None:
        """Close the connections."""


def capacity_bytes(site: MirrorSite, policy: Redundancy) -> int:
    """Return the most content that this cluster could hold. Fetching more would only leave no room for the rest."""
    members = [it for it in current_members(site.cluster, site.disk_manager.disks) if it.state != "left"]
    sizes = [it.used_bytes + it.free_bytes for it in members]
    overhead = min(policy.overhead, sum(max(1, it.disks) for it in members))
    return int(sum(sizes) / overhead) if all(sizes) else MAX_SIZE


def too_large(size: int, capacity: int) -> str:
    """Return the reason for not copying content."""
    return f"it has {format_size(size)}, and this cluster can hold {format_size(capacity)} in all"


def for_each[T](items: Iterable[T], work: Callable[[T], object], concurrency: int) -> None:
    """Work on several items at once. After an error, begin no other, and raise it once the rest has ended."""
    remaining, lock, has_failed = ((it,) for it in items), green.Semaphore(1), False

    def take() -> tuple[T] | None:
        with lock:  # producing an item may yield
            return None if has_failed else next(remaining, None)

    def run() -> None:
        nonlocal has_failed
        try:
            while taken := take():
                work(*taken)
        except BaseException:
            has_failed = True
            raise

    green.run_all("mirror", [run] * concurrency)
