"""What was promised for acknowledged content. It is checked whenever a node removes a block file."""

import logging
from collections.abc import Callable
from dataclasses import dataclass

from devtools.sim.census import Census, Losses, short
from devtools.sim.drives import DRIVES, Drive
from devtools.sim.runner import fail
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.ipld.multihash import Multihash

log = logging.getLogger("sim")


@dataclass(eq=False)
class Promise:
    """What some content must still survive: what was last promised, less the losses since."""

    name: str
    blocks: list[Multihash]
    losses: Losses
    source: str
    with_parity: bool = True
    """False while it has to do so by its replicas alone, whatever stripes other content has."""


class Promises:
    """The promises of one cluster."""

    def __init__(self, drives: list[Drive], has_one_disk: Callable[[], bool]) -> None:
        """The caller keeps the list current. A single machine with one working disk acknowledges a single copy."""
        self.census = Census(drives)
        self.all: dict[Promise, None] = {}
        self.lost: list[bool] = []
        """For each loss so far, whether it was a whole machine."""
        self.changes = 0
        """How many block files were written or removed."""
        self.most_nodes = 2
        """Replicas may survive more machines than the stripes that replace them."""
        self._has_one_disk, self._had_one_disk = has_one_disk, False
        DRIVES.observers.append(self._on_change)

    def _on_change(self, drive: Drive, block: Multihash, is_added: bool) -> None:
        if drive in self.census.drives:
            self.changes += 1
            log.info("%s %s %s", drive.name, "gets" if is_added else "loses", short(block))
            if is_added:
                self.census.add(drive, block)
                self._had_one_disk |= self._has_one_disk()
            else:
                self.check("kept", f"{short(block)} was removed from {drive.name}")

    def make(self, name: str, root: CID, losses: Losses, lost_before: int, with_parity: bool = True) -> Promise:
        """Record an acknowledgement. `lost_before` is the length of `lost` when the write began."""
        for is_machine in self.lost[lost_before:]:
            losses = _after_loss(losses, is_machine)
        losses = losses._replace(nodes=min(losses.nodes, self.most_nodes))
        promise = Promise(name, self.census.blocks_of(root), losses, "its acknowledgement", with_parity)
        self._had_one_disk |= self._has_one_disk()
        if self._had_one_disk and self.census.survival(promise.blocks, with_parity).disks == 0:
            promise.losses = Losses(0)
        self.all[promise] = None
        self._check(promise, "acknowledged", "the write has returned")
        return promise

    def withdraw(self, promise: Promise | None) -> None:
        """Forget content, because a client is about to remove it."""
        self.all.pop(promise, None)

    def check(self, check: str, cause: str) -> None:
        """End the run unless everything survives what was promised."""
        for promise in self.all:
            self._check(promise, check, cause)

    def _check(self, promise: Promise, check: str, cause: str) -> None:
        if not (survival := self.census.survival(promise.blocks, promise.with_parity)).covers(promise.losses):
            fail(check, (
                f"{cause}. {promise.name} should survive {promise.losses}, by {promise.source}, but survives "
                f"{survival}\n{self.census.describe(promise.blocks)}"
            ))

    def raise_to(self, losses: Losses, source: str, is_binding: bool) -> None:
        """Promise more for everything. A claim that may lag behind the disks counts only as far as it is true."""
        losses = losses._replace(nodes=min(losses.nodes, self.most_nodes))
        for promise in self.all:
            if not promise.losses.covers(losses):
                survival = self.census.survival(promise.blocks, promise.with_parity)
                claim = losses if is_binding else Losses(*map(min, losses, survival))
                if not promise.losses.covers(claim):
                    promise.losses, promise.source = Losses(*map(max, promise.losses, claim)), source

    def limit_nodes(self, most_nodes: int) -> None:
        """Lower the promises, because the operator asks for a layout that survives fewer machines."""
        self.most_nodes = min(self.most_nodes, most_nodes)
        for promise in self.all:
            promise.losses = promise.losses._replace(nodes=min(promise.losses.nodes, self.most_nodes))

    def allow(self, losses: Losses) -> bool:
        """Return whether everything was promised to survive these losses."""
        return all(it.losses.covers(losses) for it in self.all)

    def count_loss(self, is_machine: bool) -> None:
        """Lower the promises by a drive or a machine."""
        self.lost.append(is_machine)
        for promise in self.all:
            promise.losses = _after_loss(promise.losses, is_machine)


def _after_loss(losses: Losses, is_machine: bool) -> Losses:
    """Whoever survives N machines also survives N of their drives."""
    nodes = max(0, losses.nodes - 1)
    return Losses(nodes if is_machine else max(0, losses.disks - 1), nodes)
