"""A change of a pin's redundancy keeps the order of a name's versions, and loses against a removal."""

import contextlib
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

from p2pfs.catalog.catalog import Catalog
from p2pfs.catalog.pin_versions import amend
from p2pfs.catalog.pins import Pin
from p2pfs.formats.ipld.cid import CID, RAW
from p2pfs.formats.ipld.multihash import SHA2_256, multihash

VERSIONS = [Pin(CID(RAW, multihash(SHA2_256, bytes([n]))), "name", 1, None, 3, 1, n, 100 + n, "a") for n in range(3)]


def lower(catalog: Catalog, pin: Pin, is_requested: bool = False) -> None:
    replicated = SimpleNamespace(
        catalog=catalog, run=lambda call, *args: call(*args), publish=lambda pins, retries: catalog.merge(pins)
    )
    amend(cast(Any, replicated), [pin._replace(replicas=pin.replicas - 1)], "b", is_requested)


def test_an_old_version_does_not_overtake_the_later_ones(tmp_path: Path) -> None:
    with contextlib.closing(Catalog(tmp_path / "catalog.sqlite")) as catalog:
        catalog.merge(VERSIONS)
        for _ in range(2):
            lower(catalog, catalog.find_cid(VERSIONS[0].cid)[0])
        pins = catalog.named("name")
        assert [(it.created, it.replicas, it.stamp) for it in pins] == [(2, 3, 104), (1, 3, 103), (0, 1, 102)]
        assert [it.replicas for it in catalog.take_replaced()] == [3, 2]


def test_a_removal_that_was_not_seen_wins(tmp_path: Path) -> None:
    with contextlib.closing(Catalog(tmp_path / "catalog.sqlite")) as catalog:
        catalog.merge([VERSIONS[0]._replace(removed=True, stamp=200)])
        lower(catalog, VERSIONS[0])
        assert catalog.find_name("name") is None


def test_a_request_also_moves_a_version_that_is_two_stamps_later(tmp_path: Path) -> None:
    with contextlib.closing(Catalog(tmp_path / "catalog.sqlite")) as catalog:
        catalog.merge(VERSIONS[::2])
        lower(catalog, VERSIONS[0], is_requested=True)
        assert [(it.created, it.stamp) for it in catalog.named("name")] == [(2, 104), (0, 102)]
