"""Shifts the wall clocks of real nodes with libfaketime, and checks that one wrong clock never causes a deletion."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator, Mapping
from pathlib import Path
from unittest import mock

import pytest

from devtools.harness import clocks
from devtools.harness.clocks import DAY_S, ShiftedClock
from devtools.harness.cluster import Cluster, Node, free_port, wait_until
from devtools.harness.s3 import S3Client, S3Response, make_key

pytestmark = pytest.mark.skipif(clocks.LIBRARY is None, reason="libfaketime is not installed")

LIFECYCLE = (
    b"<LifecycleConfiguration><Rule><Status>Enabled</Status><Filter><Prefix></Prefix></Filter>"
    b"<Expiration><Days>30</Days></Expiration></Rule></LifecycleConfiguration>"
)
DEFAULT_LOCK = (
    b"<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled><Rule><DefaultRetention>"
    b"<Mode>COMPLIANCE</Mode><Days>30</Days></DefaultRetention></Rule></ObjectLockConfiguration>"
)


class ShiftedNode:
    """A node with its clock, and an S3 client on the same machine."""

    def __init__(self, node: Node) -> None:
        self.node, self.clock, port = node, ShiftedClock(node), free_port()
        node.options["s3.listen"] = f"127.0.0.1:{port}"
        self._client = S3Client([port])

    def s3(
        self, method: str, path: str, body: bytes = b"", headers: Mapping[str, str] = {}, **query: str
    ) -> S3Response:
        with mock.patch("time.gmtime", return_value=time.gmtime(time.time() + self.clock.ahead_s)):
            return self._client(method, path, body, {k.replace("_", "-"): v for k, v in query.items()}, headers)

    def await_problem(self, words: str) -> None:
        def is_reported() -> bool:
            status = self.node.status()
            return status["verdict"] != "healthy" and any(words in reason for reason in status["reasons"])

        wait_until(is_reported, 60, f"{self.node.name} reports: {words}")

    def await_healthy(self) -> None:
        wait_until(lambda: self.node.status()["verdict"] == "healthy", 60, f"{self.node.name} is healthy")


class ExpiringData:
    """An object, a locked version, a multipart upload and a pin, all of which expire within 31 days."""

    def __init__(self, member: ShiftedNode, name: str) -> None:
        self.name = name
        assert member.s3("PUT", f"/expiring/{name}", b"x").status == 200
        self.version = member.s3("PUT", f"/locked/{name}", b"y").headers["x-amz-version-id"]
        (self.upload,) = member.s3("POST", f"/expiring/{name}", uploads="").texts("UploadId")
        member.node.cli("store", f"--name={name}", "--expires=30d", "-", input=name)

    def assert_kept(self, member: ShiftedNode) -> None:
        path = f"/locked/{self.name}"
        assert member.s3("DELETE", path, versionId=self.version).outcome == (403, "AccessDenied")
        shortened = member.s3("PUT", path, b"<Retention/>", retention="", versionId=self.version)
        assert shortened.outcome == (403, "AccessDenied")
        member.node.cli("rm", "--older-than=30d", self.name, check=False)
        assert self.presence(member) == [True] * 3

    def presence(self, member: ShiftedNode) -> list[bool]:
        return [
            member.s3("GET", f"/expiring/{self.name}").status == 200,
            member.s3("GET", f"/expiring/{self.name}", uploadId=self.upload).status == 200,
            member.node.cli("cat", self.name, check=False).returncode == 0,
        ]

    def await_gone(self, member: ShiftedNode) -> None:
        wait_until(lambda: not any(self.presence(member)), 60, f"{self.name} expires")
        assert member.s3("DELETE", f"/locked/{self.name}", versionId=self.version).status == 204


@contextlib.contextmanager
def running(folder: Path, size: int) -> Iterator[list[ShiftedNode]]:
    cluster = Cluster(folder, size, cluster__replicas=str(size), cluster__write_quorum="1")
    members = [ShiftedNode(node) for node in cluster]
    with cluster:
        make_key(cluster[0].control)
        s3 = members[0].s3
        assert [
            s3("PUT", "/expiring").status, s3("PUT", "/expiring", LIFECYCLE, lifecycle="").status,
            s3("PUT", "/locked", headers={"x-amz-bucket-object-lock-enabled": "true"}).status,
            s3("PUT", "/locked", DEFAULT_LOCK, object_lock="").status,
        ] == [200] * 4
        yield members


@pytest.mark.slow
def test_each_of_three_clocks_jumps_in_turn_and_then_all_agree(tmp_path: Path) -> None:
    with running(tmp_path, 3) as members:
        written = [ExpiringData(member, member.node.name) for member in members]
        for wrong in members:  # this includes the leader
            wrong.clock.shift(40 * DAY_S)
            written[0].assert_kept(wrong)
            for member in members:
                member.await_problem(f"the clock of {wrong.node.name} is 40 d ahead of the majority")
            written[0].assert_kept(wrong)
            wrong.clock.shift(0)
            wrong.await_healthy()
        # Certificates are not yet valid by this node's clock, so it relies on its open connections.
        members[2].clock.shift(-40 * DAY_S)
        members[2].await_problem("the clock of node-c is 40 d behind the majority")
        written.append(ExpiringData(members[2], "behind"))
        for days in (29, 32):
            for member in members:
                member.clock.shift(days * DAY_S)
            if days == 29:
                members[0].await_healthy()
                wait_until(lambda: not written[-1].presence(members[0])[1], 60, "uploads expire after a week")
                assert written[-1].presence(members[0]) == [True, False, True]
                assert members[0].s3("DELETE", "/locked/behind", versionId=written[-1].version).status == 403
        for data in written:
            data.await_gone(members[0])


@pytest.mark.slow
def test_two_nodes_that_disagree_delete_nothing(tmp_path: Path) -> None:
    with running(tmp_path, 2) as (a, b):
        data = ExpiringData(a, "data")
        for wrong, right in ((a, b), (b, a)):
            wrong.clock.shift(40 * DAY_S)
            wrong.await_problem("no majority agrees on the time")
            for member in (wrong, right):
                data.assert_kept(member)
            wrong.clock.shift(0)
            wrong.await_healthy()


@pytest.mark.slow
def test_a_node_that_starts_with_a_wrong_clock_stamps_with_the_time_of_the_others(tmp_path: Path) -> None:
    with running(tmp_path, 3) as (a, _, c):
        c.node.stop()
        c.clock.shift(-DAY_S / 2)
        c.node.start()
        before = time.strftime("%Y-%m-%dT%H:%M", time.gmtime(time.time() - 60))
        wait_until(lambda: c.s3("PUT", "/expiring/late", b"x").status == 200, 60, "it serves")
        assert a.s3("GET", "/expiring").texts("LastModified")[0] >= before
        a.await_problem("the clock of node-c is 12 h behind the majority")


def test_a_lone_node_distrusts_a_jump_while_it_runs_and_across_a_restart(tmp_path: Path) -> None:
    with running(tmp_path, 1) as (lone,):
        data = ExpiringData(lone, "data")
        lone.clock.shift(40 * DAY_S)
        data.assert_kept(lone)
        lone.await_problem("40 d ahead of the last time it trusted")
        lone.node.stop()
        lone.node.start()
        lone.await_problem("40 d ahead of the last time it trusted")
        data.assert_kept(lone)
        assert "the last time it trusted" in lone.node.cli("gc", check=False).stderr

        lone.node.stop()
        (lone.node.data_dir / "clock").write_text("damaged")
        lone.node.start()
        data.assert_kept(lone)
        lone.clock.shift(0)
        lone.await_healthy()
