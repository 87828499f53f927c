"""Tests the JSON of rows: its names, its size limits, and the fields of later versions."""

import json

import pytest

from p2pfs.buckets.rows import Object, bucket_of, bucket_row_key, object_of, pack_sizes, to_objects
from p2pfs.buckets.transactions import rewrite
from p2pfs.ledger.rows import MAX_VALUE_BYTES, Row, RowKey
from p2pfs.s3_formats.checks import check_size
from p2pfs.s3_formats.error_codes import S3Error


@pytest.mark.parametrize("sizes", [[], [5, 5, 3], 9_999 * [2**40] + [1], [*range(5, 500), *9_000 * [7]]])
def test_the_sizes_of_many_parts(sizes: list[int]) -> None:
    obj = Object("k", 0, 0, 0, parts=pack_sizes(sizes))
    assert obj.part_sizes == sizes
    assert len(obj.value()) < MAX_VALUE_BYTES
    assert json.loads(obj.value()).get("parts", []) == obj.parts


def test_equal_sizes_leave_the_row_to_the_metadata() -> None:
    assert pack_sizes([2**30] * 699 + [1]) == [[2**30, 699], [1, 1]]


def test_too_many_distinct_sizes_are_dropped() -> None:
    assert pack_sizes(list(range(9_000))) == []


def test_oversized_row_is_rejected() -> None:
    obj = Object("k", 0, 0, 0, tags={str(number): 256 * "\u00e9" for number in range(11)})
    with pytest.raises(S3Error, match="MetadataTooLarge"):
        check_size(rewrite(obj.row_key("b"), obj))


def test_stored_names_and_their_order() -> None:
    obj = Object("k", 7, 1, 2, cid="c", size=3, encryption={"size": 1}, storage="GLACIER", tags={"é": ""})
    value = r'{"at":1,"id":2,"cid":"c","size":3,"replicas":1,"is_null":true,"tags":{"\u00e9":""},"seal":{"size":1},' \
            r'"storage":"GLACIER"}'
    assert obj.value() == value and to_objects([["object", "b", "k", 0, 7, value]]) == [obj]


@pytest.mark.parametrize("name", ["later", "key", "name", "seq", "unknown", "value", "replace", "length", "row_key"])
@pytest.mark.parametrize("later", [0, {"a": [1.5]}])
def test_an_unknown_field_is_kept_and_hides_no_attribute(name: str, later: object) -> None:
    row = Row(RowKey("", "", "k"), 7, json.dumps({name: later, "at": 1, "tags": {"a": "b"}}))
    bucket, obj = bucket_of(row).replace(tags={}), object_of(row).replace(tags={})
    assert (bucket.name, bucket.seq, obj.key, obj.seq, obj.length) == ("k", 7, "k", 7, 0)
    assert json.loads(bucket.value()) == {"at": 1, name: later}
    assert json.loads(obj.value()) == {"at": 1, "replicas": 1, name: later}


@pytest.mark.parametrize(("settings", "for_creator", "for_others"), [
    ({"quota": 0}, [], []),
    ({"ownership": "o", "versioning": "Enabled", "lock": {"is_on": True}}, [], ["ownership", "lock"]),
    ({"versioning": "Suspended"}, [], []),
    ({"versioning": "Enabled", "lock": {"is_on": True, "later": 1}}, ["lock"], ["lock"]),
    ({"later": False}, ["later"], ["later"]),
])
def test_settings_that_only_an_admin_may_delete(
    settings: dict[str, object], for_creator: list[str], for_others: list[str]
) -> None:
    bucket = bucket_of(Row(bucket_row_key("b"), 1, json.dumps({"at": 1, **settings})))
    assert (bucket.admin_settings(), bucket.admin_settings(may_create=False)) == (for_creator, for_others)
