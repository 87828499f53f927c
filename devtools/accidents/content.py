"""The pins and objects that were acknowledged, what was promised for each, and the checks of those promises."""

from __future__ import annotations

import contextlib
import hashlib
import io
import itertools
import random
from collections.abc import Callable
from dataclasses import dataclass

from devtools.accidents.census import Census, Losses
from devtools.accidents.machines import Machine, Site
from p2pfs import errors
from p2pfs.core.ipld.cid import CID

BUCKET = "bucket"
QUORUM = Losses(1)
"""What the default `write_quorum` promises for every acknowledged write."""


class Violation(Exception):
    """A check failed. The arguments are its name in docs/internals/TESTING.md, and the evidence."""


class NotStored(Exception):
    """A write was refused."""


@dataclass(eq=False)
class Item:
    """A pin, or an object if its name starts with `s3://`."""

    name: str
    cid: CID
    size: int
    sha256: bytes
    promised: Losses
    """What it must still survive: the last promise, less the losses since."""
    promised_by: str

    @property
    def path(self) -> str:
        """An object's path in an S3 request, or "" for a pin."""
        return self.name.removeprefix("s3:/") if self.name.startswith("s3://") else ""


class Content:
    """Stores, removes and checks content."""

    def __init__(self, site: Site, seed: int) -> None:
        self.items: list[Item] = []
        self._site = site
        self.most_nodes = 1 if site.layout.has_parity else len(site.layout.disks_mib) - 1
        """The limit on promises about machines. Replicas may survive two of three, but become stripes that do not."""
        self._seed = seed
        self._numbers = itertools.count(1)
        self._census = Census(site)

    def store(self, machine: Machine, size: int, is_object: bool = False) -> Item:
        """Store new random bytes. Raises NotStored."""
        name = f"file-{next(self._numbers)}"
        data = hashlib.shake_128(f"{self._seed} {name}".encode()).digest(size)
        promised = QUORUM
        try:
            with machine.client() as client:
                if is_object:
                    if (response := machine.s3("PUT", f"/{BUCKET}/{name}", data)).status != 200:
                        raise NotStored(f"PUT of {size} bytes: {response.outcome} {response.texts('Message')}")
                    cid = client.stat(name := f"s3://{BUCKET}/{name}").cid
                else:
                    receipt = client.store(io.BytesIO(data), name=name)
                    cid, (disks, nodes) = receipt.cid, (receipt.survives or [receipt.replicas - 1] * 2)[:2]
                    promised = Losses(max(disks, QUORUM.disks), min(nodes, self.most_nodes))
        except (errors.P2pfsError, ConnectionError) as error:
            raise NotStored(f"store of {size} bytes: {error}") from error
        self.items.append(item := Item(name, cid, size, hashlib.sha256(data).digest(), promised, "its receipt"))
        return item

    def remove(self, machine: Machine, rng: random.Random, share: float) -> str:
        """Remove a share of the items, and return their names. A removal that fails may still have happened."""
        chosen = rng.sample(self.items, round(share * len(self.items)))
        for item in chosen:
            self.items.remove(item)
            if item.path:
                machine.s3("DELETE", item.path)
            else:
                with machine.client() as client, contextlib.suppress(errors.P2pfsError):
                    client.remove(item.name)
        return " ".join(it.name for it in chosen)

    def can_lose(self, losses: Losses) -> bool:
        """Return whether the promises allow these losses."""
        return all(it.promised.covers(losses) for it in self.items)

    def count_loss(self, is_machine: bool) -> None:
        """Lower the promises by a drive or a machine. Whoever survives N machines also survives N of their drives."""
        for item in self.items:
            nodes = max(0, item.promised.nodes - 1)
            item.promised = Losses(nodes if is_machine else max(0, item.promised.disks - 1), nodes)

    def allow_stripes(self) -> None:
        """Lower the promises to what parity can give, because the operator asks for it."""
        self.most_nodes = min(1, self.most_nodes)
        for item in self.items:
            item.promised = item.promised._replace(nodes=min(item.promised.nodes, self.most_nodes))

    def promise(self, losses: Losses, by: str) -> None:
        """Record a promise for all items."""
        for item in self.items:
            if not item.promised.covers(losses):
                item.promised, item.promised_by = Losses(*map(max, item.promised, losses)), by

    def check_promises(self, check: str) -> None:
        """Raise a Violation of this check unless every item survives what was promised."""
        if self.shortfall(lambda it: it.promised):
            with self._site.frozen():  # a block that moves between drives may have been missed
                if evidence := self.shortfall(lambda it: it.promised, lambda it: f", as promised by {it.promised_by}"):
                    raise Violation(check, evidence)

    def shortfall(self, wanted: Callable[[Item], Losses], source: Callable[[Item], str] = lambda _: "") -> str:
        """Describe the items whose blocks survive less than is wanted, or return ""."""
        survival = self._census.survival(it.cid for it in self.items)
        weak = [it for it in self.items if not survival[it.cid].covers(wanted(it))]
        if not weak:
            return ""
        worst = min(weak, key=lambda it: survival[it.cid])
        return (
            f"{worst.name} ({worst.size} bytes, {worst.cid}) should survive {wanted(worst)}{source(worst)}, but "
            f"survives {survival[worst.cid]}; {len(weak)} of {len(self.items)} items fall short"
        )

    def unreadable(self, machine: Machine, through_s3: bool = False) -> str:
        """Read every item by its name. Describe the first failure, or return "". Raises Violation for wrong bytes."""
        with machine.client() as client:
            for item in self.items:
                try:
                    if item.path and through_s3:
                        if (response := machine.s3("GET", item.path)).status != 200:
                            return f"GET {item.path} at {machine.name}: {response.outcome}"
                        data = response.body
                    else:
                        data = b"".join(client.read(item.name))
                except errors.P2pfsError as error:
                    return f"{item.name} cannot be read at {machine.name}: {error}"
                if hashlib.sha256(data).digest() != item.sha256:
                    raise Violation("readable", f"{machine.name} returned wrong bytes for {item.name}")
        return ""
