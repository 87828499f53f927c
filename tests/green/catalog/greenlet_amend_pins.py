"""A change of a pin's redundancy keeps the order of a name's versions, and loses against a removal."""

import contextlib
from types import SimpleNamespace

import pytest

from p2pfs.catalog.catalog import Catalog
from p2pfs.catalog.former_records import in_former_form
from p2pfs.catalog.pin_versions import amend
from p2pfs.catalog.pins import Pin
from p2pfs.formats.ipld.cid import CID, RAW
from p2pfs.formats.ipld.multihash import SHA2_256, multihash

VERSIONS = [Pin(CID(RAW, multihash(SHA2_256, bytes([n]))), "name", 1, None, 3, 1, n, 100 + n, "a") for n in range(3)]


@pytest.fixture
def catalog(tmp_path):
    with contextlib.closing(Catalog(tmp_path / "catalog.sqlite")) as catalog:
        yield catalog


def lower(catalog, pin, is_requested=False, has_old_member=False):
    def in_common_form(records):
        return in_former_form(records, catalog.named) if has_old_member else records

    replicated = SimpleNamespace(publish=lambda pins, retries: catalog.merge(pins), in_common_form=in_common_form)
    amend(replicated, [pin._replace(replicas=pin.replicas - 1)], "b", is_requested)


@pytest.mark.parametrize(("has_old_member", "stamps"), [(False, [102, 101, 102]), (True, [104, 103, 102])])
def test_an_old_version_does_not_overtake_the_later_ones(catalog, has_old_member, stamps):
    catalog.merge(VERSIONS)
    for _ in range(2):
        lower(catalog, catalog.find_cid(VERSIONS[0].cid)[0], has_old_member=has_old_member)
    pins = catalog.named("name")
    assert [(it.created, it.replicas) for it in pins] == [(2, 3), (1, 3), (0, 1)]
    assert [it.stamp for it in pins] == stamps
    assert [it.replicas for it in catalog.take_replaced()] == [3, 2]


@pytest.mark.parametrize("tombstone", [VERSIONS[0]._replace(removed=True, stamp=200), VERSIONS[0].tombstone(200, "a")])
def test_a_removal_that_was_not_seen_wins(catalog, tombstone):
    catalog.merge([tombstone])
    lower(catalog, VERSIONS[0])
    assert catalog.find_name("name") is None


def test_beside_0_10_a_request_also_moves_a_version_that_is_two_stamps_later(catalog):
    catalog.merge(VERSIONS[::2])
    lower(catalog, VERSIONS[0], is_requested=True, has_old_member=True)
    assert [(it.created, it.stamp) for it in catalog.named("name")] == [(2, 103), (0, 102)]
