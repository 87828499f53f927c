"""The redundancy policy, replicas or an erasure code, and how a pin or an object records it."""

import re
from collections.abc import Mapping
from typing import Any, NamedTuple

from p2pfs import errors
from p2pfs.formats.ipld.cid import CID, DAG_JSON

MAX_DATA = 8
MAX_PARITY = 3
_POLICY = re.compile(r"([1-9][0-9]?)\+([0-9]{1,4})", re.ASCII)
_PENDING = "pending"


class Redundancy(NamedTuple):
    """Keep `parity` more blocks for every `data` blocks. N replicas are the case 1+(N-1)."""

    data: int
    parity: int

    @classmethod
    def of_replicas(cls, replicas: int) -> Redundancy:
        """Return the policy that keeps this many replicas."""
        return cls(1, replicas - 1)

    @classmethod
    def parse(cls, text: str) -> Redundancy:
        """Parse an erasure code, such as `4+2`. Raises UsageError."""
        match = _POLICY.fullmatch(text.replace(" ", ""))
        if not match or not (policy := cls(int(match[1]), int(match[2]))).is_valid_code:
            raise errors.UsageError(
                f"{text[:40]!r} is not a parity setting: give K+M, such as 4+2, with 2 to {MAX_DATA} data blocks and "
                f"1 to {MAX_PARITY} parity blocks"
            )
        return policy

    @property
    def is_coded(self) -> bool:
        """Whether large leaves form stripes."""
        return self.data > 1

    @property
    def is_valid_code(self) -> bool:
        """Whether this is an erasure code that is supported."""
        return 2 <= self.data <= MAX_DATA and 1 <= self.parity <= MAX_PARITY

    @property
    def replicas(self) -> int:
        """The replicas of a block that is in no stripe. They survive as many losses as a stripe does."""
        return self.parity + 1

    @property
    def width(self) -> int:
        """The number of disks that the policy needs."""
        return self.data + self.parity

    @property
    def overhead(self) -> float:
        """The stored bytes per byte of large content."""
        return self.width / self.data

    @property
    def title(self) -> str:
        """The policy in words."""
        return f"parity {self}" if self.is_coded else f"{self.replicas} replica{'s' * (self.replicas > 1)}"

    def __str__(self) -> str:
        return f"{self.data}+{self.parity}"


def parity_replicas(setting: str) -> int:
    """Return M+1 for the setting `K+M`, and 0 for `off`. Raises UsageError."""
    return 0 if setting == "off" else Redundancy.parse(setting).replicas


class Coding(NamedTuple):
    """How the content of a pin, object or part is erasure-coded. Content that only has replicas needs none."""

    policy: Redundancy
    """The policy that was asked for. It is one of replicas only during a conversion to them."""
    map: CID | None = None
    """The root of the stripe map. Leaves that it does not list have replicas."""
    is_pending: bool = False
    """Whether the content still has to be converted to `policy`."""

    @classmethod
    def parse(cls, text: object) -> Coding:
        """Parse `K+M[,MAP][,pending]`. Raises ProtocolError."""
        if isinstance(text, str) and text in _PLAIN_CODINGS:
            return _PLAIN_CODINGS[text]
        policy, *rest = text.split(",", 3) if isinstance(text, str) else [""]
        is_pending = rest[-1:] == [_PENDING]
        try:
            if match := _POLICY.fullmatch(policy):
                root = CID.parse(rest[0]) if len(rest) > is_pending else None
                coding = cls(Redundancy(int(match[1]), int(match[2])), root, is_pending)
                is_valid = coding.policy.is_valid_code or (not coding.policy.is_coded and is_pending)
                if is_valid and (root is None or is_map_cid(root)) and str(coding) == text:
                    return coding
        except errors.BadCid:
            pass
        raise errors.ProtocolError(f"{ascii(text)[:100]} does not describe an erasure coding")

    def __str__(self) -> str:
        return f"{self.policy}{f',{self.map}' if self.map else ''}{f',{_PENDING}' * self.is_pending}"


_PLAIN_CODINGS = {
    f"{data}+{parity}": Coding(Redundancy(data, parity))
    for data in range(2, MAX_DATA + 1) for parity in range(1, MAX_PARITY + 1)
}
"""Those of small objects, of which a walk parses millions."""


def is_map_cid(cid: CID) -> bool:
    """Return whether a CID has the form of a stripe map's."""
    return cid.codec == DAG_JSON and not cid.is_identity


def codes_for(disks: int, parity: int) -> list[Redundancy]:
    """Return the widest code for this many disks with each number of parity blocks up to `parity`, safest first."""
    return [Redundancy(min(MAX_DATA, disks - it), it) for it in range(min(parity, disks - 2), 0, -1)]


# --- content coding ------------------------------------------------------------------------------------
# The coding of a ledger row's content, and how it changes when another row or pin shares that content.

def coding_of(value: Mapping[str, Any]) -> Coding | None:
    """Return the coding in a row's value, if it has one. Raises ProtocolError."""
    return Coding.parse(value["coding"]) if "coding" in value else None


def redundancy_fields(policy: Redundancy, coding: Coding | None) -> dict[str, Any]:
    """Return the fields of a row whose content is stored with this policy."""
    return {"replicas": policy.replicas} | ({"coding": str(coding)} if coding else {})


def shared_coding(root: CID, coding: Coding | None, policy: Redundancy) -> Coding | None:
    """Return the coding for a new reference, with `policy`, to content that is stored with `coding`.

    The map is kept, because the leaves may have no replicas. The result is pending if the content must be converted.
    """
    if coding is not None and coding.map is not None:
        return coding if coding.policy == policy else Coding(policy, coding.map, is_pending=True)
    if not policy.is_coded:
        return None
    if coding is not None and coding.policy == policy:
        return coding
    return Coding(policy, is_pending=not root.is_leaf)  # a single leaf shares the replicas that it has
