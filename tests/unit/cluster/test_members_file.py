"""Tests the member list that a node persists across restarts."""

import random
from pathlib import Path

import pytest

from p2pfs.cluster.members_file import COPIES, FILE, is_list_lost, load_members, save_members
from p2pfs.cluster.swim.member import Member
from p2pfs.cluster.swim.membership import Membership
from p2pfs.cluster.swim.table import SwimTiming

ROWS = [Member(f"id{number}", "node", ("host:1",), "dead", 5, "z", dead_s=9) for number in range(5)]


def test_save_load_round_trip(tmp_path: Path) -> None:
    assert load_members(tmp_path) == []
    save_members(tmp_path, ROWS[:1])
    save_members(tmp_path, ROWS)
    assert load_members(tmp_path) == ROWS


def test_a_line_that_cannot_be_read_costs_that_line_only(tmp_path: Path) -> None:
    save_members(tmp_path, ROWS)
    path = tmp_path / FILE
    path.write_bytes(path.read_bytes() + b"{}\n\xff\n" + b"[" * 100_000 + b"\n" + b'{"id": 1')
    assert load_members(tmp_path) == ROWS


def test_directory_at_path_gives_no_members(tmp_path: Path) -> None:
    (tmp_path / FILE).mkdir()
    assert load_members(tmp_path) == []


def test_restart_keeps_downtime_of_dead_member(tmp_path: Path) -> None:
    other = Member("other", "other", ("host:1",), "dead", 5, dead_s=100)
    me = Member("me", "me", ("host:2",), incarnation=7)
    before = Membership(me, SwimTiming(), random.Random(1))
    before.merge(1000.0, [other], "")
    before.tick(1050.0)
    save_members(tmp_path, before.snapshot()[1:])
    after = Membership(me, SwimTiming(), random.Random(1))
    after.merge(7.0, load_members(tmp_path), "")
    assert [row.id for row in after.placement_candidates(7.0, lambda _: 151.0)] == ["me", "other"]
    assert [row.id for row in after.placement_candidates(7.0, lambda _: 150.0)] == ["me"]


@pytest.mark.parametrize("name", COPIES)
def test_one_damaged_or_older_copy_changes_nothing(tmp_path: Path, name: str) -> None:
    path = tmp_path / name
    save_members(tmp_path, [ROWS[0]._replace(incarnation=4, state="left")])
    older = path.read_bytes()
    save_members(tmp_path, ROWS)
    for content in (b"", older, path.read_bytes().replace(b"id3", b"id7")):
        path.write_bytes(content)
        assert sorted(load_members(tmp_path)) == ROWS
    path.unlink()
    assert load_members(tmp_path) == ROWS


def test_lost_list_differs_from_empty_list(tmp_path: Path) -> None:
    for rows in ([], ROWS):
        save_members(tmp_path, rows)
        assert not is_list_lost(tmp_path)
    (tmp_path / COPIES[0]).unlink()
    (tmp_path / COPIES[1]).write_bytes(bytes(100))
    assert is_list_lost(tmp_path)
