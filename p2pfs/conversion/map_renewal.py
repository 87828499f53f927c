"""Gives content that is complete again a new stripe map, if its record still names lost map blocks or stripes.

Storing or importing the content again writes new stripes, but leaves other records of it as they are: an unchanged
object, another name, an earlier version. They would be reported as lost for ever.
"""

import contextlib
import logging
import time
from collections.abc import Iterator
from dataclasses import dataclass
from operator import methodcaller

from p2pfs import errors, green
from p2pfs.base.rate_limit import pause_after
from p2pfs.buckets.rows import OBJECT, VERSION
from p2pfs.catalog.anti_entropy import AntiEntropy
from p2pfs.catalog.pins import Pin
from p2pfs.catalog.protection import Protection
from p2pfs.cluster.cluster_view import Cluster
from p2pfs.content.fetch_block import Fetcher
from p2pfs.content.stripes.components import StripeStore
from p2pfs.content.stripes.find_blocks import find_incomplete
from p2pfs.content.stripes.rules.survival import survival_of
from p2pfs.content.upload import Uploads
from p2pfs.conversion.convert_record import why_not_now
from p2pfs.conversion.pending_records import PAGE, PendingRecords, Record
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.redundancy import Coding
from p2pfs.formats.stripes import stripe_map
from p2pfs.ledger.raft_node import RaftNode
from p2pfs.ledger.rows import MAX_SEQ
from p2pfs.repair.audit.audit import Audit
from p2pfs.repair.gc_roots import ORIGIN

log = logging.getLogger(__name__)
STEP_S = 2.0
PAUSE_FACTOR = 20
"""A search pauses for this multiple of its duration."""


@dataclass
class MapRenewal:
    """Replaces lost stripe maps."""

    cluster: Cluster
    anti_entropy: AntiEntropy
    raft_node: RaftNode
    fetcher: Fetcher
    stripes: StripeStore
    conversions: PendingRecords
    uploads: Uploads
    audit: Audit

    def renew_maps(self) -> float:
        """Check the pins that this node reports as lost. Returns the seconds until the next check."""
        begin = time.monotonic()
        coded = [it.pin for it in self.audit.lost_pins if Protection.of(it.pin).map]
        if coded and self.audit.is_current:
            with contextlib.suppress(errors.Unreachable):  # no Raft leader, or the buckets are closed
                incomplete = find_incomplete(self.stripes, list(dict.fromkeys(pin.cid for pin in coded)))
                for record in self._records([pin for pin in coded if pin.cid not in incomplete]):
                    try:
                        with contextlib.ExitStack() as until_commit:
                            self._renew(record, until_commit)
                    except errors.P2pfsError as error:
                        log.info("%s cannot get a new stripe map yet: %s", record.title, error)
        return max(STEP_S, pause_after(time.monotonic() - begin, PAUSE_FACTOR))

    def _records(self, pins: list[Pin]) -> Iterator[Record]:
        """Yield the records behind the audit's pins. It does not know the keys of rows, so those are searched for."""
        yield from (Record(pin) for pin in pins if pin.origin != ORIGIN)
        wanted, after = {(pin.cid, pin.coding) for pin in pins if pin.origin == ORIGIN}, 0
        while wanted and (rows := self.raft_node.read(methodcaller("written", after, MAX_SEQ, PAGE))):
            yield from (it for it in self.conversions.of_rows(rows) if (it.pin.cid, it.pin.coding) in wanted)
            after = rows[-1].seq
            green.sleep(0)

    def _is_lost(self, root: CID) -> bool:
        """Return whether a block of a map, or one of its stripes, is lost now.

        The audit's finding may be from before a disk returned. This is asked after the content was found complete, so
        that a return in between cannot make both seem true.
        """
        exchange = self.stripes.exchange
        try:
            for cid, content in stripe_map.walk(self.fetcher.branch, [root]):  # which may come from the cache
                (holders,), failures = self.fetcher.holders([cid])
                topology = exchange.topology()
                located = exchange.locate(topology, content.stripes)
                if failures or located.unresponsive:
                    return False
                if not holders or any(
                    survival_of(topology, it.policy, located.of(it)).disks < 0 for it in content.stripes
                ):
                    return True
        except (errors.NotFound, errors.Unavailable, errors.Corrupt, errors.Malformed):
            return True
        return False

    def _renew(self, record: Record, until_commit: contextlib.ExitStack) -> None:
        """Ask for a conversion to the same policy. If that would have to wait, let replicas replace the map."""
        old = record.protection
        if old.map is None or not self._is_lost(old.map):
            return
        new = Protection(old.replicas, Coding(old.policy, old.map, is_pending=True))
        down = [it.name for it in self.cluster.down_members()]
        # The parts of uploads and the conflicts are only converted once they have become objects.
        is_convertible = record.row is None or record.row.row_key.kind in (OBJECT, VERSION)
        if not is_convertible or (
            old.policy.is_coded and why_not_now(self.stripes.exchange.topology(), old.policy, down)
        ):
            if self._unchanged(record) is None:
                return
            upload = until_commit.enter_context(self.uploads.open_upload(old.policy, has_stripes=False))
            upload.include(record.pin.cid)
            until_commit.enter_context(upload.committing())
            new = Protection(old.policy.replicas).towards(old.policy)
        if new != old and (current := self._unchanged(record)):
            self.conversions.change([(current, new)])

    def _unchanged(self, record: Record) -> Record | None:
        if record.row is None:
            self.anti_entropy.catch_up()
        current = self.conversions.current(record)
        return current if current and current.protection == record.protection else None
