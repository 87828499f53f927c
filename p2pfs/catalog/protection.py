"""How a pin or an object is protected, and how that changes with no less safety in between."""

from typing import NamedTuple

from p2pfs.catalog.pins import Pin
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.redundancy import Coding, Redundancy


class Protection(NamedTuple):
    """The two fields of a pin or row that say how its content is kept. They only ever change together."""

    replicas: int
    coding: Coding | None = None

    @classmethod
    def of(cls, pin: Pin) -> Protection:
        """Return the fields of a pin."""
        return cls(pin.replicas, pin.coding)

    @property
    def policy(self) -> Redundancy:
        """The policy that the content has, or is being converted to."""
        return self.coding.policy if self.coding else Redundancy.of_replicas(self.replicas)

    @property
    def map(self) -> CID | None:
        """The root of the stripe map."""
        return self.coding.map if self.coding else None

    @property
    def is_pending(self) -> bool:
        """Whether the content still has to be converted."""
        return self.coding is not None and self.coding.is_pending

    def towards(self, policy: Redundancy) -> Protection:
        """Return the fields that ask for a conversion. They keep the present stripes and replicas alive."""
        if policy == self.policy:
            return self
        if policy.is_coded:
            return Protection(self.replicas, Coding(policy, self.map, is_pending=True))
        return Protection(policy.replicas, self.map and Coding(policy, self.map, is_pending=True))

    def stored_again(self, new: Protection, may_lower: bool) -> Protection:
        """Return the fields after the same content was stored again with `new`."""
        # With as many parity blocks, a wider stripe may still put more blocks on one node, and so survive less.
        if not may_lower and (new.policy.parity < self.policy.parity or new.policy.data > self.policy.data):
            return self.towards(self.policy._replace(parity=max(self.policy.parity, new.policy.parity)))
        has_stripes = new.map is not None and not new.is_pending
        return self.towards(new.policy) if self.map and not has_stripes else new

    def frees_blocks_of(self, old: Protection) -> bool:
        """Return whether replacing `old` with this may leave replicas or parity that nothing needs."""
        return self.replicas < old.replicas or self.coding != old.coding

    def apply(self, pin: Pin) -> Pin:
        """Return the pin with these fields."""
        return pin._replace(replicas=self.replicas, coding=self.coding)
