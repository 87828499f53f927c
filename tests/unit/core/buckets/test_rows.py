"""Tests the size limits of an object's ledger row."""

from __future__ import annotations

import json

import pytest

from p2pfs.core.buckets.rows import Object, pack_sizes
from p2pfs.core.buckets.transactions import rewrite
from p2pfs.core.meta.ledger import MAX_VALUE_BYTES
from p2pfs.gateway.buckets.checks import check_size
from p2pfs.gateway.buckets.error_codes import S3Error


@pytest.mark.parametrize("sizes", [[], [5, 5, 3], 9_999 * [2**40] + [1], [*range(5, 500), *9_000 * [7]]])
def test_the_sizes_of_many_parts(sizes: list[int]) -> None:
    obj = Object("k", 0, 0, 0, parts=pack_sizes(sizes))
    assert obj.part_sizes == sizes
    assert len(obj.value()) < MAX_VALUE_BYTES
    assert json.loads(obj.value()).get("parts", []) == obj.parts


def test_too_many_distinct_sizes_are_dropped() -> None:
    assert pack_sizes(list(range(9_000))) == []


def test_oversized_row_is_rejected() -> None:
    obj = Object("k", 0, 0, 0, tags={str(number): 256 * "\u00e9" for number in range(11)})
    with pytest.raises(S3Error, match="MetadataTooLarge"):
        check_size(rewrite(obj.row_key("b"), obj))
