"""Tests of the reports, problems and replica counts of nodes with several disks."""

import pytest

from p2pfs import errors
from p2pfs.cluster.swim.member import Member
from p2pfs.disk_health.problems import (
    DiskCopies,
    copy_problems,
    disk_problems,
    replicas_on_disks,
    shared_devices,
    space_problems,
)
from p2pfs.disk_health.verbs import DiskReport, ReportedDisks
from p2pfs.disks.fill_level import MAX_DISKS, NO_WRITABLE_DISK
from p2pfs.formats.json_records import decode
from p2pfs.formats.problems import DownMember
from p2pfs.health.duplicate_members import duplicate_problems
from p2pfs.health.health import evaluate
from p2pfs.health.node_shortage import find_shortage

DISK = DiskReport("node-a", "a", "3f9a01c2", "/mnt/a", "ok", "", 100, 1, 10, 90)


def members(*disks: int) -> list[Member]:
    return [Member(f"id{number}", f"node{number}", (), disks=count) for number, count in enumerate(disks)]


@pytest.mark.parametrize(("disks", "replicas", "possible"), [
    ((0,), 3, None), ((1,), 3, None), ((3,), 2, 2), ((2,), 3, 2), ((4, 4), 3, 3), ((4, 0), 3, 3), ((4, 4), 2, None),
    ((2, 0), 4, 3), ((4, 0, 2), 6, 6),
])
def test_replicas_on_disks(disks: tuple[int, ...], replicas: int, possible: int | None) -> None:
    assert replicas_on_disks(members(*disks), (), replicas) == possible


def test_the_disks_of_a_silent_member_do_not_count() -> None:
    shortage = find_shortage(members(4, 4), {"id1"}, 4)
    assert shortage and shortage.available == 2 and not shortage.has_takeover


def test_full_disks_hold_no_new_replica() -> None:
    (member,) = members(4)
    assert [replicas_on_disks([member._replace(full_disks=tuple("abcd"[:it]))], (), 3) for it in (1, 2, 4)] == [3, 2, 0]


def test_only_disks_that_do_not_work_are_problems() -> None:
    assert not list(disk_problems(DISK._replace(state=it) for it in ("ok", "full", "draining", "drained")))
    for state in ("missing", "failed", "stalled", "read-only"):
        (problem,) = disk_problems([DISK._replace(state=state)])
        assert problem.verdict == "degraded" and f"p2pfs-cli disk replace {DISK.path} NEW`" in problem.text


def test_blocks_on_too_few_disks() -> None:
    assert not list(copy_problems("node-a", [DISK, DISK], DiskCopies(2)))
    single, short = copy_problems("node-a", [DISK] * 3, DiskCopies(3, 5, 1))
    assert (single.verdict, short.verdict) == ("at-risk", "degraded") and "4 blocks" in short.text
    assert "being copied" in single.text
    (stuck,) = copy_problems("node-a", [DISK, DISK._replace(state="full")], DiskCopies(2, 1, 1))
    assert "repair or add one" in stuck.text
    assert [it.verdict for it in copy_problems("node-a", [DISK], DiskCopies(2, is_unchecked=True))] == ["degraded"]


def test_unknown_devices_are_not_shared() -> None:
    assert shared_devices({"/a": 1, "/b": 2, "/c": 1, "/d": 0, "/e": 0}) == [["/a", "/c"]]


def test_a_report_ignores_new_fields_and_is_printable() -> None:
    assert decode(ReportedDisks, [DISK._asdict() | {"new": 1, "path": "/a\n\udc80"}]) == (DISK._replace(path="/a??"),)


@pytest.mark.parametrize("value", [
    None, [1], [{}], [DISK._asdict() | {"size": -1}], [DISK._asdict() | {"blocks": True}],
    [DISK._asdict()] * (MAX_DISKS + 1),
])
def test_a_bad_report_is_refused(value: object) -> None:
    with pytest.raises(errors.ProtocolError):
        decode(ReportedDisks, value)


def test_only_members_with_one_name_and_one_address_are_duplicates() -> None:
    old = Member("old", "node-a", ("10.0.0.1:4801",), "dead", 1)
    new = old._replace(id="new", state="alive", incarnation=2)
    assert not list(duplicate_problems([old, new._replace(name="other")]))
    assert not list(duplicate_problems([old, new._replace(addresses=("10.0.0.2:4801",))]))
    (problem,) = duplicate_problems([new, old])
    assert "`id = old`" in problem.text and [problem] == list(duplicate_problems([old, new]))


def test_a_running_member_without_disks_is_asked_for_its_disks() -> None:
    failed = [it._replace(fault=NO_WRITABLE_DISK) for it in members(0, 0)]
    shortage = find_shortage(failed, {"id1"}, 2)
    assert shortage and shortage.text.endswith("bring back node1, the disks of node0, or add a node")
    (reason,) = evaluate({}, [DownMember("node0", 60, NO_WRITABLE_DISK)], (), 2, 2, 1, True).reasons
    assert reason.startswith("on node0, no disk in [storage] disks")


@pytest.mark.parametrize(("states", "needed", "verdicts"), [
    ("ok full", 2, ["degraded"]), ("full full", 1, ["degraded"]), ("ok ok full", 2, []), ("full full", 0, []),
    ("missing", 1, []),
])
def test_too_few_disks_with_space_are_a_problem(states: str, needed: int, verdicts: list[str]) -> None:
    disks = [DISK._replace(state=it) for it in states.split()]
    assert [it.verdict for it in space_problems("node-a", disks, needed)] == verdicts
