"""Tests the set of known certificates, and its file."""

from itertools import permutations
from pathlib import Path

import pytest

from p2pfs.access import grant_records
from p2pfs.access.grant_records import KEPT_AFTER_EXPIRY_S, GrantRecords, load_grants, save_grants
from p2pfs.access.grant_verbs import GrantRecord

ALICE = GrantRecord("a" * 32, "alice", "limited", ("data/",), ("nlp/",), "CN=ca", expires=2000, granted=1000)
BOB = GrantRecord("b" * 32, "bob", "read", (), (), "CN=ca", expires=3000)


def merged(*records: GrantRecord, now_s: float = 0) -> GrantRecords:
    known = GrantRecords()
    known.merge(records, now_s)
    return known


def test_the_order_of_merging_does_not_matter() -> None:
    seen, renewed, promoted = ALICE._replace(granted=None), BOB._replace(expires=4000), BOB._replace(role="admin")
    sets = [merged(*order) for order in permutations([ALICE, seen, BOB, renewed, promoted])]
    assert all(known.all() == [ALICE, promoted, renewed] for known in sets)
    assert len({known.digest() for known in sets}) == 1 and sets[0].digest() != merged(ALICE).digest()


def test_a_record_ends_a_month_after_its_certificate_and_does_not_come_back() -> None:
    known, last_s = merged(ALICE, BOB), ALICE.expires + KEPT_AFTER_EXPIRY_S
    assert not known.drop_expired(last_s) and known.drop_expired(last_s + 1)
    assert not known.merge([ALICE], last_s + 1)
    assert known.digest() == merged(BOB).digest()


def test_a_full_list_takes_only_renewals(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(grant_records, "MAX_RECORDS", 1)
    renewed = ALICE._replace(expires=5000)
    known = merged(BOB._replace(id="node-a"), ALICE, BOB, renewed)
    assert known.is_full and known.all() == [renewed]


def test_a_damaged_line_loses_only_its_record(tmp_path: Path) -> None:
    assert load_grants(tmp_path) == []
    save_grants(tmp_path, [ALICE, BOB])
    assert load_grants(tmp_path) == [ALICE, BOB]
    path = tmp_path / "grants.jsonl"
    path.write_bytes(path.read_bytes().replace(b"nlp/", b"nlq/"))
    assert load_grants(tmp_path) == [BOB]
