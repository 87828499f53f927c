"""Makes sure that a new pin is known where it matters, so that members can collect garbage while others are away.

**Invariant.** A pin is acknowledged only if every always-on member has it, or its content can be read from the members
that have it. A collector has synced with an always-on member. So it knows the pin, or the pin can do without its copies
(docs/internals/REMOVAL.md#while-members-are-away).

**Race.** A and B are cut off from C, D and E. They rename a pin whose blocks are all on the other side, where a user
removes it. The majority collects the blocks, and the new name has lost them. So that rename has to fail.
"""

import contextlib
import itertools
from collections.abc import Callable, Iterator, Sequence, Set
from dataclasses import dataclass
from itertools import batched

from p2pfs import errors
from p2pfs.catalog.anti_entropy import AntiEntropy
from p2pfs.catalog.pins import Pin
from p2pfs.catalog.protection import Protection
from p2pfs.catalog.replicated_catalog import Published, ReplicatedCatalog
from p2pfs.cluster.cluster_view import Cluster
from p2pfs.content.stripes.components import StripeStore
from p2pfs.content.stripes.find_blocks import BATCH_SIZE, find_blocks
from p2pfs.content.upload import Content, Upload, Uploads
from p2pfs.formats.ipld import dag
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.stripes import stripe_map

Publish = Callable[[list[Pin], int], list[str]]
"""Takes records and a quorum, and returns the members that count towards it."""


@dataclass
class PinPublisher:
    """Publishes the pins that a client is waiting for."""

    cluster: Cluster
    catalog: ReplicatedCatalog
    anti_entropy: AntiEntropy
    stripes: StripeStore
    uploads: Uploads

    @contextlib.contextmanager
    def publishing(self, pins: Sequence[Pin], upload: Upload | None) -> Iterator[Publish]:
        """Yield the function with which to publish these pins, and then check the invariant. Raises TooFewNodes.

        `upload` has written or renewed all their blocks. Without one, they borrow the blocks of other records.
        """
        def publish(records: list[Pin], quorum: int) -> list[str]:
            attempts.append((records, published := self.catalog.publish(records, quorum)))
            return published.holders

        attempts: list[tuple[list[Pin], Published]] = []
        life, asked = self.cluster.life, None
        # Their records may be removed and collected. One that is live here proves nothing: a failed try leaves it.
        if upload is None and not self.anti_entropy.is_up_to_date:
            self._renew(pins, asked := self.cluster.reachable_ids())
        yield publish
        for records, (informed, _, is_thought_dead) in attempts:
            is_covered = informed.issuperset(it.id for it in self.cluster.essential_members())
            if upload is not None:
                is_covered |= upload.holders <= informed
            elif asked is not None:
                is_covered |= asked <= informed and self._is_majority(informed)
            if not is_covered or is_thought_dead or self.cluster.life != life:
                self._confirm(records, informed)

    def _is_majority(self, ids: Set[str]) -> bool:
        essential = self.cluster.essential_members()
        return 2 * sum(it.id in ids for it in essential) > len(essential)

    def _confirm(self, records: list[Pin], informed: frozenset[str]) -> None:
        if self._is_majority(informed):
            with contextlib.suppress(errors.TooFewNodes):  # a holder may only have been slow
                self._renew(records, informed)
                return
        else:  # the others may collect their copies, so the write quorum is needed on this side
            for pin in records:
                self.uploads.confirm(Content(pin.cid, pin.coding), pin.replicas)
        self._renew(records, informed | self.catalog.publish(records, retries=False).informed)

    def _renew(self, pins: Sequence[Pin], among: Set[str]) -> None:
        """Renew the blocks of the pins. Raises TooFewNodes unless these members alone can supply them all."""
        for root, map_root in dict.fromkeys((pin.cid, Protection.of(pin).map) for pin in pins):
            try:
                for batch in batched(self._blocks(root, map_root), BATCH_SIZE):
                    if missing := find_blocks(self.stripes, batch, "renew", among)[1]:
                        raise errors.NotFound(f"they lack block {missing[0]}")
            except (errors.NotFound, errors.Unavailable, errors.Corrupt) as error:
                others = self.cluster.names({it.id for it in self.cluster.members()} - among)
                advice = f"try again when {others} can be reached" if others else "store it again"
                raise errors.TooFewNodes(
                    f"{root} cannot be read from the members that answer: {error}; {advice}"
                ) from error

    def _blocks(self, root: CID, map_root: CID | None) -> Iterator[CID]:
        load = self.stripes.fetcher.branch
        if map_root is not None:
            self.stripes.preload(map_root)
        of_map = (cid for cid, _ in stripe_map.walk(load, [map_root] if map_root else []))
        return (it for it in itertools.chain(of_map, (it.cid for it in dag.walk(load, root))) if not it.is_identity)
