"""Adds the pins of a backup or a mirror to the catalog."""

import collections
import contextlib
import itertools
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from operator import attrgetter

from p2pfs import errors
from p2pfs.buckets.redundancy_policies import Policies
from p2pfs.catalog import pin_versions
from p2pfs.catalog.history import NO_VERSION
from p2pfs.catalog.pins import Pin
from p2pfs.catalog.replicated_catalog import ReplicatedCatalog
from p2pfs.cluster.cluster_view import Cluster
from p2pfs.config import Config
from p2pfs.content.progress import Work, report_progress
from p2pfs.formats.redundancy import Coding, Redundancy
from p2pfs.net.handler_session import Session
from p2pfs.pins.versions import Versions
from p2pfs.protocol.verbs import Progress
from p2pfs.restore.content import ContentRestorer
from p2pfs.restore.ledger_merge import DISCARDED, MISSING, RESTORED, SKIPPED, UNCHANGED
from p2pfs.restore.pin_rows import pin_of
from p2pfs.restore.rows import RestoreItem

PAGE = 500


@dataclass
class PinRestorer:
    """Publishes pins that come from elsewhere, in their order."""

    config: Callable[[], Config]
    cluster: Cluster
    catalog: ReplicatedCatalog
    policies: Policies
    versions: Versions
    content: ContentRestorer

    def restore_pins(self, session: Session, items: list[RestoreItem], is_partial: bool) -> None:
        """Like `Restorer.apply`, for pins. The versions of a name must come newest first, also over several calls."""
        pins = self._settle_or_parse(items)
        work, blocked = Work(), set[str]()
        by_name = collections.defaultdict[str, list[tuple[RestoreItem, Pin]]](list)
        with report_progress(session, lambda: Progress(0), work.fail), contextlib.ExitStack() as leases:
            for policy, batch in self._batches(pins):
                work.check()
                content = leases.enter_context(self.content.restore_content([item.row for item, _ in batch], policy))
                for item, pin in batch:
                    if pin.cid in content.incomplete or (pin.name in blocked and not is_partial):
                        item.outcome = MISSING
                        item.reason = content.incomplete.get(pin.cid, "a newer version lacks blocks")
                        blocked.add(pin.name)
                    else:
                        item.outcome = item.outcome or RESTORED
                        by_name[pin.name].append((item, pin._replace(coding=content.coding)))
            self.publish([it for name, entries in by_name.items() for it in self._to_publish(name, entries)])

    def _settle_or_parse(self, items: list[RestoreItem]) -> list[tuple[RestoreItem, Pin]]:
        """Return the pins whose content is needed, each with the redundancy that it has here, or else gets."""
        catalog, default, pins = self.catalog, self.policies.default_policy(), []
        for item in items:
            try:
                pin = pin_of(item.row).as_of(catalog.now_ms())
            except errors.Malformed as error:
                item.outcome, item.reason = SKIPPED, str(error)
                continue
            own = catalog.run(catalog.catalog.record, pin.key)
            if own and not own.removed and pin.name and not pin.serial and own.birth < pin.birth:
                pin = pin.with_history(serial=pin.position)  # before 0.11, going back to earlier content moved its date
                own = catalog.run(catalog.catalog.record, pin.key)
            if own and not own.removed:
                item.outcome = UNCHANGED
                pins.append((item, own))
            elif pin.removed:
                item.outcome, item.reason = DISCARDED, "it has expired"
            else:
                coding = Coding(default) if default.is_coded else None
                pins.append((item, pin._replace(replicas=default.replicas, coding=coding)))
        return pins

    def _batches(
        self, pins: list[tuple[RestoreItem, Pin]]
    ) -> Iterator[tuple[Redundancy, list[tuple[RestoreItem, Pin]]]]:
        """Group adjacent pins whose content can be stored together."""
        def group(entry: tuple[RestoreItem, Pin]) -> tuple[Redundancy, object]:
            item, pin = entry
            policy = pin.coding.policy if pin.coding else Redundancy.of_replicas(pin.replicas)
            return policy, self.content.needs_map(item.row, policy) and pin.key

        return ((policy, list(batch)) for (policy, _), batch in itertools.groupby(pins, group))

    def _to_publish(self, name: str, entries: list[tuple[RestoreItem, Pin]]) -> Iterable[Pin]:
        """Return the versions that this cluster lacks, each at its place among those that it has."""
        restored = [pin for item, pin in entries if item.outcome == RESTORED]
        if not (name and restored):
            return restored
        return pin_versions.placed_by_birth(restored, pin_versions.live(self.catalog, name))

    def publish_as_newest(self, pins: Sequence[Pin]) -> None:
        """Like `publish`, for versions that come oldest first. What their names have here becomes earlier than them."""
        lifted = []
        for name, group in itertools.groupby(pins, attrgetter("name")):
            versions = list(group)
            arriving = {pin.key for pin in versions}
            own = (pin for pin in pin_versions.live(self.catalog, name) if pin.key not in arriving)
            position = next((pin.position for pin in own), NO_VERSION) if name else NO_VERSION
            for pin in versions:
                position = max(pin.position, position + 1)
                lifted.append(pin.with_history(position=position))
        self.publish(lifted)

    def publish(self, pins: Sequence[Pin]) -> None:
        """Add versions to the catalog at their positions. One that it has keeps its lifetime and redundancy."""
        if not pins:
            return
        catalog = self.catalog
        catalog.check_space()
        with self.versions.publisher.publishing(pins, None) as publish:
            existing = catalog.run(lambda: [catalog.catalog.record(pin.key) for pin in pins])
            records = catalog.superseding([
                (own if own and not own.removed else pin).with_history(position=pin.position)
                .revised(catalog.stamp())._replace(origin=self.cluster.id)
                for pin, own in zip(pins, existing, strict=True)
            ])
            quorum = self.cluster.quorum(self.config().cluster.write_quorum)
            if len(publish(records, quorum)) < quorum:
                raise errors.TooFewNodes("too few nodes took the pins; try again")
