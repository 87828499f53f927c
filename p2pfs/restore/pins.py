"""Adds the pins of a backup or a mirror to the catalog."""

import collections
import contextlib
import itertools
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass

from p2pfs import errors
from p2pfs.buckets.redundancy_policies import Policies
from p2pfs.catalog import pin_versions
from p2pfs.catalog.pins import Pin
from p2pfs.catalog.replicated_catalog import ReplicatedCatalog
from p2pfs.cluster.cluster_view import Cluster
from p2pfs.config import Config
from p2pfs.content.progress import Work, report_progress
from p2pfs.formats.redundancy import Coding, Redundancy
from p2pfs.net.handler_session import Session
from p2pfs.pins.versions import MAX_CLOCK_SKEW_S, Versions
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
            if (own := catalog.run(catalog.catalog.record, pin.key)) and not own.removed:
                theirs = own.born(*pin.birth)._replace(stamp=pin.stamp)
                if own.birth >= theirs.birth:  # otherwise the same content was stored again, which moves it up
                    item.outcome = UNCHANGED
                pins.append((item, theirs))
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
        """A record is published with a new stamp, so the later versions of its name follow it, to stay later."""
        restored = {pin.key: pin for item, pin in entries if item.outcome == RESTORED}
        if not (name and restored):
            return restored.values()
        live = {it.key: it for it in pin_versions.live(self.catalog, name)}
        # The backup knows the order of its versions, except of one that has been stored here again.
        ours = {pin.key: pin for _, pin in entries if live.get(pin.key, pin).birth <= pin.birth}
        others = collections.deque(it for it in reversed(live.values()) if it.key not in ours)
        ordered = []
        for pin in reversed(ours.values()):
            while others and _is_earlier(others[0], pin):
                ordered.append(others.popleft())
            ordered.append(pin)
        return itertools.dropwhile(lambda it: it.key not in restored, [*ordered, *others])

    def publish(self, pins: Sequence[Pin]) -> None:
        """Add pins to the catalog, each newer than the last. One that it has keeps its lifetime and redundancy."""
        if not pins:
            return
        catalog = self.catalog
        catalog.check_space()
        with self.versions.publisher.publishing(pins, None) as publish:
            existing = catalog.run(lambda: [catalog.catalog.record(pin.key) for pin in pins])
            records = catalog.superseding([
                (own.born(*max(own.birth, pin.birth)) if own and not own.removed else pin)._replace(
                    stamp=catalog.stamp(), origin=self.cluster.id
                )
                for pin, own in zip(pins, existing, strict=True)
            ])
            quorum = self.cluster.quorum(self.config().cluster.write_quorum)
            if len(publish(records, quorum)) < quorum:
                raise errors.TooFewNodes("too few nodes took the pins; try again")


def _is_earlier(live: Pin, pin: Pin) -> bool:
    """An earlier import has renewed the stamps. Dates stay, but may run ahead of the clock."""
    return live.stamp < pin.stamp or live.created < pin.created - MAX_CLOCK_SKEW_S
