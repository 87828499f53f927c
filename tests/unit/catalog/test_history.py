"""The field `history`, the order of records that have it, and which versions a limit lets go."""

import contextlib
import functools
import itertools
import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfs import errors
from p2pfs.catalog.catalog import Catalog
from p2pfs.catalog.history import History
from p2pfs.catalog.pin_notes import PinNotes
from p2pfs.catalog.pins import Pin, supersedes
from p2pfs.catalog.retention import beyond_newest, without_tagged
from p2pfs.cluster.hlc import stamp_of
from p2pfs.formats.crypt.notes import seal
from tests.unit.catalog.catalog_records import pin
from tests.unit.catalog.sample_pins import EVENTS, HISTORIES, merged


def version(number, created=0, position=None, tags=(), **fields):
    position = position or number
    return pin(number, "a", position, created=created, **fields)._replace(
        history=History(position, position, position, created, tags=tags)
    )


@given(HISTORIES)
def test_a_history_round_trips(history):
    assert History.parse(str(history)) == history


@given(HISTORIES, st.integers(0, 120), st.text('0fg -,:%"\\\n\u0660', max_size=2), st.integers(0, 2))
def test_a_changed_text_is_refused_or_is_the_only_form_of_its_history(history, start, inserted, removed):
    text = str(history)[:start] + inserted + str(history)[start + removed :]
    with contextlib.suppress(errors.ProtocolError):
        assert str(History.parse(text)) == text == json.loads(f'"{text}"')


@given(EVENTS)
def test_0_10_refuses_a_record_with_a_history(record):
    assert "created" not in record.to_wire() and Pin.from_wire(json.loads(record.to_bytes())) == record


def test_a_removal_loses_to_a_confirmation_that_it_has_not_seen_whatever_the_clocks_say():
    stored = version(5)
    confirmed, removed = stored.revised(6), stored.tombstone(10**9, "fast")
    for order in itertools.permutations([stored, confirmed, removed]):
        assert functools.reduce(merged, order) == confirmed
    assert supersedes(removed, stored) and supersedes(confirmed.tombstone(7, "slow"), confirmed)


@pytest.mark.parametrize(("kinds", "count", "left"), [
    ("ccc", 2, "cc"), ("ecc", 1, "ec"), ("eec", 1, "ec"), ("ce", 1, "c"), ("ppc", 1, "pc"), ("epp", 1, "ep"),
    ("cpc", 2, "cpc"), ("xc", 1, "xc"),
])
def test_no_version_makes_up_for_one_of_more_worth(kinds, count, left):
    """Newest first: complete, partial, empty, and empty but encrypted."""
    fields = {
        "c": {}, "p": {"notes": PinNotes(False)}, "e": {"size": 0},
        "x": {"notes": PinNotes(True, seal(bytes(32), b"", is_empty=True))},
    }
    versions = [version(9 - place, **fields[kind]) for place, kind in enumerate(kinds)]
    gone = list(beyond_newest(versions, count))
    assert "".join(kind for kind, record in zip(kinds, versions, strict=True) if record not in gone) == left


def test_only_the_newest_holder_of_a_tag_is_spared():
    versions = [version(4), version(3, tags=("best",)), version(2, tags=("best",)), version(1, tags=("best", "v1"))]
    assert without_tagged(versions[1:], versions) == [versions[2]]


@given(st.lists(st.integers(-20, 20), min_size=1, max_size=12), st.integers(980, 1030))
def test_a_date_means_the_last_position_that_is_no_later(tmp_path_factory, skews, date):
    """The writers' clocks differ, so the dates are in no order."""
    versions, position = [], 0
    for number, skew in enumerate(skews):
        position = max(position + 1, stamp_of(1000 * (1000 + number + skew)))
        versions.insert(0, version(number, 1000 + number + skew, position))
    with contextlib.closing(Catalog(tmp_path_factory.mktemp("dates") / "catalog")) as catalog:
        catalog.merge(versions)
        assert catalog.stored_until("a", date, False, 2)[0] == [it for it in versions if it.created <= date][:2]
