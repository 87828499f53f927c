"""Tests that `doctor` attributes each fault to the right node, and finds none in a healthy cluster."""

import pytest

from p2pfs.admin.status_verbs import Facts, Reach
from p2pfs.client.doctor import findings

GIB = 1024**3
NAMES = ("a", "b", "c")


def healthy(name: str) -> Facts:
    return Facts(
        name, name * 8, "1.0", state="alive", clock_ahead_s=0.1, settings={"cluster.replicas": "3"}, open_files=50,
        max_open_files=65536, connections=9, max_connections=512, late_s=0.001, available_bytes=4 * GIB,
        stored_bytes=GIB, free_bytes=9 * GIB, free_files=10**6, file_system="ext4", write_s=0.01, disk_fault="",
        reach=[Reach(other, other * 8, "") for other in NAMES if other != name],
    )


def problems(**changes: object) -> list[tuple[str, str]]:
    """Return the problems that are found when node b has these facts."""
    nodes = [healthy(name) for name in NAMES]
    nodes[1] = nodes[1]._replace(**changes)
    return [(one.node, one.what) for one in findings(nodes) if one.is_wrong]


def test_nothing_is_wrong_with_a_healthy_cluster() -> None:
    assert findings([healthy(name) for name in NAMES]) == []


@pytest.mark.parametrize(("are_local", "named"), [
    ((False, True, True), ["b", "c"]), ((True, True, None), []), ((False, None, False), []),
])
def test_a_member_that_alone_serves_s3_on_loopback(are_local: tuple[bool | None, ...], named: list[str]) -> None:
    found = findings([healthy(name)._replace(is_s3_local=it) for name, it in zip(NAMES, are_local, strict=True)])
    assert [it.node for it in found if "serves S3 only to its own machine" in it.what] == named


@pytest.mark.parametrize(("changes", "said"), [
    ({"clock_ahead_s": -3600.0}, "behind the majority's"),
    ({"write_s": 3.0}, "takes 3.0 s to sync 4 KiB"),
    ({"disk_fault": "read-only file system"}, "accepts no writes: read-only"),
    ({"free_bytes": 5}, "nearly full"),
    ({"free_files": 12}, "12 free inodes"),
    ({"file_system": "nfs4"}, "nfs4"),
    ({"max_open_files": 256}, "256 open files"),
    ({"open_files": 65000}, "has 65000"),
    ({"connections": 500}, "500 of 512 connections"),
    ({"late_s": 2.0}, "late"),
    ({"available_bytes": 1000}, "memory left"),
    ({"state": "dead"}, "dead"),
    ({"error": "no answer within 8 s"}, "no answer within 8 s"),
])
def test_a_fault_is_found_at_the_node_that_has_it(changes: dict[str, object], said: str) -> None:
    [(node, text)] = problems(**changes)
    assert node == "b" and said in text


def test_queried_node_may_have_the_wrong_clock() -> None:
    nodes = [healthy(name)._replace(clock_ahead_s=0.0 if name == "a" else 90.0) for name in NAMES]
    assert [(one.node, "behind" in one.what) for one in findings(nodes)] == [("a", True)]


def test_one_way_partition_is_reported_at_unreachable_node() -> None:
    assert problems(reach=[Reach("a", "a" * 8, "timed out"), Reach("c", "c" * 8, "")]) == [
        ("a", "b cannot reach it: timed out")
    ]


def test_differing_settings_are_listed_by_node() -> None:
    assert problems(settings={"cluster.replicas": "2"}) == [("", "[cluster] replicas differs: 3 on a, c; 2 on b")]


def test_blake3_is_suggested_for_a_large_store_without_sha_instructions() -> None:
    large = [healthy(name)._replace(stored_bytes=20 * GIB, free_bytes=90 * GIB) for name in NAMES]
    assert findings([healthy("a")._replace(has_slow_hash=True), *large[1:]]) == []
    (notice,) = findings([large[0], large[1]._replace(has_slow_hash=True), large[2]._replace(has_slow_hash=False)])
    assert not notice.is_wrong and "processor of b has" in notice.what and "hash = blake3" in notice.do
