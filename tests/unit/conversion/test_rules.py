"""The fields of a record never ask for less than the old and the new policy while it changes."""

import pytest

from p2pfs.catalog.protection import Protection
from p2pfs.formats.redundancy import Coding, Redundancy
from p2pfs.formats.stripes.stripe_map import MapBlock, encode

OLD = encode(MapBlock()).cid
NEW = encode(MapBlock(maps=[OLD])).cid


def kept(text: str) -> Protection:
    replicas, _, coding = text.partition(" ")
    return Protection(int(replicas), Coding.parse(coding.format(old=OLD, new=NEW)) if coding else None)


@pytest.mark.parametrize(("old", "policy", "marked"), [
    ("3", (2, 1), "3 2+1,pending"), ("2", (4, 2), "2 4+2,pending"), ("3", (1, 1), "2"),
    ("3 4+2,{old}", (4, 2), "3 4+2,{old}"), ("3 4+2,{old}", (2, 1), "3 2+1,{old},pending"),
    ("2 2+1,{old}", (1, 2), "3 1+2,{old},pending"), ("3 4+2,pending", (1, 1), "2"),
])
def test_a_conversion_keeps_the_old_layout(old: str, policy: tuple[int, int], marked: str) -> None:
    assert kept(old).towards(Redundancy(*policy)) == kept(marked)


@pytest.mark.parametrize(("old", "new", "by_admin", "by_user"), [
    ("3", "2", "2", "3"), ("2", "3", "3", "3"),
    ("3", "2 2+1,{new}", "2 2+1,{new}", "3"),
    ("3", "3 4+2,{new}", "3 4+2,{new}", "3"),
    ("1", "3 4+2,{new}", "3 4+2,{new}", "3"),
    ("2 2+1,{old}", "3 4+2,{new}", "3 4+2,{new}", "2 2+2,{old},pending"),
    ("3 4+2,{old}", "2", "2 1+1,{old},pending", "3 4+2,{old}"),
    ("3 4+2,{old}", "3", "3 1+2,{old},pending", "3 1+2,{old},pending"),
    ("3 4+2,{old}", "3 4+2,pending", "3 4+2,{old}", "3 4+2,{old}"),
    ("3 4+2,{old}", "3 4+2,{new}", "3 4+2,{new}", "3 4+2,{new}"),
    ("2 2+1,{old}", "3 2+2,{new},pending", "2 2+2,{old},pending", "2 2+2,{old},pending"),
])
def test_storing_again_loses_no_safety(old: str, new: str, by_admin: str, by_user: str) -> None:
    assert kept(old).stored_again(kept(new), may_lower=True) == kept(by_admin)
    assert kept(old).stored_again(kept(new), may_lower=False) == kept(by_user)
