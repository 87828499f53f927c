"""Pins: merge order, wire format, digests and tombstone lifetime."""

import json
from functools import reduce
from itertools import permutations
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfs import errors
from p2pfs.catalog.pins import (
    CLOCK_SLACK_MS,
    PARTITIONS,
    PeerWatermarks,
    Pin,
    check_name,
    horizon_ms,
    partition_of,
    record_digest,
    removed_elsewhere,
    supersedes,
)
from p2pfs.catalog.verbs import RecordDigests
from p2pfs.cluster.hlc import stamp_of
from tests.unit.catalog.sample_pins import GOOD, PINS, cid, merged


@pytest.mark.trouble
@given(PINS)
def test_wire_round_trip(pin: Pin) -> None:
    assert Pin.from_wire(json.loads(json.dumps(pin.to_wire()))) == pin
    assert Pin.from_wire(json.loads(pin.to_bytes())) == pin
    assert b"\n" not in pin.to_bytes()
    assert pin.to_bytes() == json.dumps(pin.to_wire(), sort_keys=True, separators=(",", ":")).encode()


@pytest.mark.trouble
@given(st.lists(PINS, min_size=3, max_size=3))
def test_merging_is_commutative_associative_and_idempotent(pins: list[Pin]) -> None:
    assert len({reduce(merged, order) for order in permutations(pins)}) == 1
    a, b, c = pins
    assert merged(merged(a, b), c) == merged(a, merged(b, c))
    assert merged(a, a) == a
    assert not supersedes(a, a)
    assert supersedes(a, b) != supersedes(b, a) or a == b


def test_the_stamp_decides_before_the_origin_and_the_origin_before_the_bytes() -> None:
    assert supersedes(GOOD._replace(stamp=GOOD.stamp + 1, origin="a"), GOOD._replace(origin="z"))
    assert supersedes(GOOD._replace(origin="z", size=0), GOOD._replace(origin="a", size=9))
    assert supersedes(GOOD._replace(size=2), GOOD._replace(size=1))


BAD: dict[str, list[Any]] = {
    "cid": ["", "nonsense", 3, None, "b" * 500],
    "name": ["x" * 1025, "é" * 513, "a\nb", "a\x00", "\x1b[31m", "\ud800", "a\u2028b", 3, None],
    "size": [-1, 2**53, 1.0, True, "1", None],
    "sha256": ["AB" * 32, "ab" * 31, "", 3],
    "replicas": [0, 1025, False],
    "blocks": [-1, 1.5],
    "created": [-1, 1.5],
    "stamp": [-1, 2**63],
    "origin": ["", "a b", "x" * 129, "ä"],
    "removed": [0, "false", None],
    "expires": [-1, 1.5, "1", True, 2**53],
}


@pytest.mark.parametrize(("field", "value"), [(field, value) for field in BAD for value in BAD[field]])
def test_a_bad_field_is_refused(field: str, value: object) -> None:
    with pytest.raises(errors.ProtocolError, match=r"name|record"):
        Pin.from_wire(GOOD.to_wire() | {field: value})


@pytest.mark.parametrize("field", Pin._fields[:-4])
def test_a_missing_field_is_refused(field: str) -> None:
    row = GOOD.to_wire()
    del row[field]
    with pytest.raises(errors.ProtocolError, match=field):
        Pin.from_wire(row)


def test_an_unknown_field_is_ignored() -> None:
    assert Pin.from_wire(GOOD.to_wire() | {"later": 1}) == GOOD


JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=50),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.sampled_from(Pin._fields), inner),
    max_leaves=12,
)


@pytest.mark.trouble
@given(JSON, st.dictionaries(st.sampled_from(Pin._fields), JSON, max_size=3))
def test_anything_parses_or_is_refused(value: object, fields: dict[str, object]) -> None:
    for candidate in (value, GOOD.to_wire() | fields):
        try:
            pin = Pin.from_wire(candidate)
        except errors.ProtocolError:
            continue
        assert Pin.from_wire(pin.to_wire()) == pin


def test_expired_pin_is_a_tombstone_with_the_same_encoding() -> None:
    pin = GOOD._replace(expires=5000)
    assert [pin.as_of(ms).removed for ms in (4999, 5000)] == [False, True]
    gone = pin.as_of(5000)
    assert gone.to_bytes() == pin.to_bytes() != GOOD.to_bytes()
    assert not supersedes(gone, pin) and not supersedes(pin, gone)
    assert gone.as_of(4999) == pin and gone.removed_ms == 5000
    assert GOOD.as_of(10**15) == GOOD


def test_forwarding_by_older_version_keeps_expiry() -> None:
    pin = GOOD._replace(expires=1)
    forwarded = pin._replace(expires=None)
    assert supersedes(pin, forwarded) and not supersedes(forwarded, pin)
    assert supersedes(forwarded._replace(stamp=pin.stamp + 1), pin), "who stores it anew means it"


def test_names_of_many_scripts_are_names() -> None:
    for name in ("", "a b", "日本語", "naïve", "👩‍👩‍👧", "a/b/c", "x" * 1024):
        assert check_name(name) == name


def test_digests_and_buckets_never_change_silently() -> None:
    """A change here would make the nodes of a mixed-version cluster compare their whole catalogs forever."""
    assert GOOD.to_bytes() == (
        b'{"blocks":1,"cid":"bafkreidlq2zhh7zu7tqz224aj37vup2xi6w2j2vcf4outqa6klo3pb23jm",'
        b'"created":1790000000,"name":"backup/today.tar","origin":"node","removed":false,"replicas":3,'
        b'"sha256":"' + b"ab" * 32 + b'","size":10,"stamp":458752}'
    )
    assert record_digest(GOOD) == GOLDEN_DIGEST
    assert partition_of(GOOD.key) == GOLDEN_BUCKET
    assert {partition_of((cid(n), "")) for n in range(4000)} == set(range(PARTITIONS))


GOLDEN_DIGEST = 0x120e2f91bad6aed716ac9e361490f74d
GOLDEN_BUCKET = 139


@given(st.binary(max_size=100))
def test_any_bytes_are_digests_or_refused(body: bytes) -> None:
    if len(body) % 16:
        with pytest.raises(errors.ProtocolError):
            RecordDigests.from_body(body)
    else:
        assert RecordDigests.from_body(body) == {body[start : start + 16] for start in range(0, len(body), 16)}


DAY_MS = 24 * 3600 * 1000
NOW_MS = 20_000 * DAY_MS + 12_345


@pytest.mark.parametrize(("life_s", "step_ms"), [(90 * 86400.0, DAY_MS), (86400.0, DAY_MS // 10), (60.0, 6000)])
def test_purge_horizon_is_rounded(life_s: float, step_ms: int) -> None:
    horizon = horizon_ms(NOW_MS, life_s)
    assert horizon % step_ms == 0
    assert 0 <= NOW_MS - life_s * 1000 - horizon < step_ms
    assert horizon_ms(5, life_s) == 0


def test_removal_is_inferred_only_for_seen_records() -> None:
    old = GOOD._replace(stamp=stamp_of(NOW_MS))
    young = GOOD._replace(name="young", stamp=stamp_of(NOW_MS + DAY_MS))
    gone = GOOD._replace(name="gone", stamp=stamp_of(NOW_MS), removed=True)
    compared = NOW_MS + CLOCK_SLACK_MS + 1
    marks = PeerWatermarks(compared, compared, None)
    assert removed_elsewhere([old, young, gone], [], marks, compared) == [old]
    assert removed_elsewhere([old, young], [old._replace(stamp=1)], marks, compared) == []
    assert removed_elsewhere([old], [], PeerWatermarks(compared - 1, compared - 1, None), compared) == []
    assert removed_elsewhere([old], [], marks, NOW_MS + 1) == []
    assert removed_elsewhere([old], [], PeerWatermarks(0, 0, None), compared) == []


def test_indirect_watermarks_need_holder_and_writer() -> None:
    old = GOOD._replace(stamp=stamp_of(NOW_MS))
    seen, purged = NOW_MS + CLOCK_SLACK_MS + 1, NOW_MS + DAY_MS
    assert removed_elsewhere([old], [], PeerWatermarks(0, seen, {old.origin: seen}), purged) == [old]
    assert removed_elsewhere([old], [], PeerWatermarks(0, seen, {old.origin: seen + 10 * DAY_MS}), purged) == [old]
    assert removed_elsewhere([old], [], PeerWatermarks(0, seen + 10 * DAY_MS, {old.origin: seen}), purged) == [old]
    assert removed_elsewhere([old], [], PeerWatermarks(0, seen - 1, {old.origin: seen}), purged) == [], (
        "the writer may have lost it"
    )
    assert removed_elsewhere([old], [], PeerWatermarks(0, seen, {old.origin: seen - 1}), purged) == [], (
        "the holder may have got it later"
    )
    assert removed_elsewhere([old], [], PeerWatermarks(0, seen, {}), purged) == []
    assert removed_elsewhere([old], [], PeerWatermarks(0, seen, {old.origin: seen}), NOW_MS) == [], (
        "no such tombstone is gone"
    )
    assert removed_elsewhere([old], [], PeerWatermarks(2 * purged, 2 * purged, {old.origin: 2 * purged}), purged) == []
