"""A new reference to content keeps its stripe map, and is pending if it asks for another policy."""

import pytest

from p2pfs.formats.ipld.cid import CID, DAG_PB, RAW
from p2pfs.formats.ipld.multihash import SHA2_256, multihash
from p2pfs.formats.redundancy import Coding, Redundancy, shared_coding
from p2pfs.formats.stripes import stripe_map

MAP = stripe_map.encode(stripe_map.MapBlock()).cid
FILE, LEAF = (CID(codec, multihash(SHA2_256, b"")) for codec in (DAG_PB, RAW))
CODE, REPLICAS = Redundancy(4, 2), Redundancy.of_replicas(2)


@pytest.mark.parametrize(("root", "source", "policy", "expected"), [
    (FILE, None, REPLICAS, None),
    (FILE, None, CODE, "4+2,pending"),
    (LEAF, None, CODE, "4+2"),
    (LEAF, "2+1", CODE, "4+2"),
    (FILE, "4+2,pending", CODE, "4+2,pending"),
    (FILE, "4+2,pending", REPLICAS, None),
    (FILE, f"4+2,{MAP}", CODE, f"4+2,{MAP}"),
    (FILE, f"4+2,{MAP},pending", CODE, f"4+2,{MAP},pending"),
    (FILE, f"2+1,{MAP}", CODE, f"4+2,{MAP},pending"),
    (FILE, f"4+2,{MAP}", REPLICAS, f"1+1,{MAP},pending"),
])
def test_shared_coding(root: CID, source: str | None, policy: Redundancy, expected: str | None) -> None:
    shared = shared_coding(root, Coding.parse(source) if source else None, policy)
    assert shared == (Coding.parse(expected) if expected else None)
