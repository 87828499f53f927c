"""The coding of a ledger row's content, and how it changes when another row or pin shares that content."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from p2pfs.core.ipld.cid import CID
from p2pfs.core.redundancy import Coding, Redundancy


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
