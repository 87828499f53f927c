"""Tests the interface of workers, and the node's list of them."""

import functools
import socket
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from p2pfs import errors, green
from p2pfs.formats.json_records import encode
from p2pfs.formats.problems import Problem
from p2pfs.net.server import Server
from p2pfs.node import gateway_child
from p2pfs.node.gateway_supervisor import GatewaySupervisor
from p2pfs.node.node import Node
from p2pfs.worker import Worker
from tests.green.own_node import new_node, until


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Node]:
    node = new_node(tmp_path)
    yield node
    node.stop()


def rows(node: Node) -> dict[str, dict[str, Any]]:
    listed = encode(node.subjects.reports.status_report())["workers"]
    by_name = {row["name"]: row for row in listed}
    assert len(by_name) == len(listed), "a name is used twice"
    return by_name


def test_a_worker_starts_and_stops_its_loops_and_parts() -> None:
    worker, part, steps = Worker("whole"), Worker("part"), []
    worker.parts = [part]
    for it in (worker, part):
        it._add_loop("step", lambda name=it.name: steps.append(name) or 60.0)
    part._add_loop("late", lambda: steps.append("late") or 60.0, delay_s=60.0)
    worker.start()
    until(lambda: len(steps) >= 2)
    assert steps == ["part", "whole"]
    assert [it.describe().state for it in (worker, part)] == ["running", "running"]
    worker.stop()
    assert [it.describe().state for it in (worker, part)] == ["off", "off"]


def test_no_request_is_served_before_the_workers_have_started(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    group, events = green.Group("test"), []
    start_server, start_gateway = Server.start, GatewaySupervisor.start

    def server_starts(server: Server, handlers: Any) -> None:
        group.spawn("first", events.append, "other greenlets run")
        start_server(server, handlers)

    def gateway_starts(gateway: GatewaySupervisor) -> None:
        events.append("only the gateways are left")
        start_gateway(gateway)

    monkeypatch.setattr(Server, "start", server_starts)
    monkeypatch.setattr(GatewaySupervisor, "start", gateway_starts)
    new_node(tmp_path).stop()
    assert events[0] == "only the gateways are left" and "other greenlets run" in events


def test_status_lists_every_worker_with_its_progress(node: Node) -> None:
    listed = rows(node)
    assert listed["gossip"] == {"name": "gossip", "state": "running", "progress": "", "errors": 0, "last_error": ""}
    assert {"audit", "repair", "stripe-audit", "stripe-repair"} <= listed.keys(), "parts are listed too"
    resting = {name for name, row in listed.items() if row["state"] != "running"}
    assert resting <= {"gateway", "s3", "share", "website", "du"}
    assert listed["website"]["state"] == "off"
    node.subjects.scrub.run_now()
    assert node.subjects.scrub.describe().progress == "0 of 4096 shards"


def test_a_failing_worker_is_reported_until_it_recovers(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(green, "BACKOFF_S", 0.001)
    monkeypatch.setattr(green, "MAX_BACKOFF_S", 0.001)
    failures = [errors.Corrupt("third"), ValueError("second"), ValueError("first")]

    def step() -> float:
        if failures:
            raise failures.pop()
        return 60.0

    monkeypatch.setattr(green, "RECOVERY_S", 600.0)
    node.subjects.traffic._group.loop("broken", step)
    until(lambda: not failures)
    assert {name: (row["state"], row["last_error"]) for name, row in rows(node).items() if row["errors"]} == {
        "traffic": ("failing", "third"),
    }
    assert [name for name, row in rows(node).items() if row["state"] == "failing"] == ["traffic"]
    assert any(
        it.text.startswith("worker traffic/broken of") for it in node.subjects.health.local_problems.own_problems()
    )
    monkeypatch.setattr(green, "RECOVERY_S", 0.0)
    until(lambda: node.subjects.traffic.describe().state == "running")
    assert rows(node)["traffic"]["errors"] == 3


def test_the_problems_of_every_worker_are_the_nodes(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    for worker in node.subjects.workers:
        with monkeypatch.context() as patch:
            problem = Problem("at-risk", f"{worker.name} is in trouble")
            patch.setattr(worker, "problems", [problem].copy)
            assert problem in node.subjects.health.local_problems.own_problems()


def test_the_order_of_stopping_holds_even_if_every_step_fails(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    node, stopped = new_node(tmp_path), []

    def stop_and_fail(name: str, stop: Callable[[], object]) -> None:
        stop()
        stopped.append(name)
        raise (errors.NoSpace, OSError, ValueError)[len(stopped) % 3](name)

    for number, it in enumerate(node._components):
        if isinstance(it, Worker):
            monkeypatch.setattr(it, "stop", functools.partial(stop_and_fail, it.name, it.stop))
        else:
            node._components[number] = functools.partial(stop_and_fail, it.__qualname__, it)
    node.stop()
    assert len(stopped) == len(node._components) == caplog.text.count("while stopping")
    for order in (
        ["health", "gateway", "s3", "website", "Server.close", "MultiDiskStore.stop_recount", "Group.close",
         "conversion"],
        ["conversion", "audit", "disks", "StripeStore.close", "gossip", "save-members", "anti-entropy"],
        ["anti-entropy", "ledger", "catalog", "clock", "Peers.close", "recount", "copy-metadata", "LocalStore.close"],
        *([user, "ledger"] for user in ("scrub", "master-keys", "lifecycle", "events")),
    ):
        assert [name for name in stopped if name in order] == order
    assert {it.describe().state for it in node.subjects.workers} == {"off"}
    new_node(tmp_path).stop()  # the data directory is unlocked


def test_a_node_that_lacks_the_key_of_its_environment_is_not_healthy(node: Node) -> None:
    node.provisioning.is_key_replaced = lambda *_: False
    assert "has not created the access key" in str(encode(node.subjects.reports.status_report())["problems"])


def test_ending_a_gateway_can_be_repeated_after_an_interruption(monkeypatch: pytest.MonkeyPatch) -> None:
    """A signal to the whole process group stops the node while it reads the last counts of its gateway."""
    monkeypatch.setattr(gateway_child, "PROGRAM", "pass")
    with socket.socket() as listener:
        child = gateway_child.GatewayChild(listener, b"{}")
    with mock.patch.object(green, "await_readable", side_effect=green.GreenletExit), pytest.raises(green.GreenletExit):
        child.terminate(0)
    child.terminate(0)
    assert not child.is_running()
