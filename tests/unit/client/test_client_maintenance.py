"""Tests the client's maintenance methods: their requests, their results, and the handling of malformed responses."""

from typing import Any

import pytest

from p2pfs import CID, Client, errors
from p2pfs.access.verbs import AccessToken, Invited
from p2pfs.admin.status_verbs import Status
from p2pfs.admin.verbs import Audited, Collected, Drained, DrainStep, Forgotten
from p2pfs.formats.json_records import decode, encode
from p2pfs.protocol import wire
from p2pfs.repair.verbs import AuditStep, Scrubbed, ScrubStep
from tests.unit.client import fake_maintenance
from tests.unit.client.fake_node import FakeConnection, FakeNode, fake_cid

MIB = 1024 * 1024


def test_a_removed_pin_is_restored_once(node: FakeNode, client: Client) -> None:
    cid = node.put(b"precious", "name")
    client.remove("name")
    assert client.restore("name") == [(CID.parse(cid), "name", True)]
    assert node.pinned == {"name": cid}
    with pytest.raises(errors.NotFound):
        client.restore(CID.parse(cid))


def test_pattern_restore_continues_after_lost_name(node: FakeNode, client: Client) -> None:
    names = ["logs/1", "logs/2", "logs/3"]
    for name in names:
        node.put(name.encode(), name)
        client.remove(name)
    node.removed.append(("", node.put(b"without a name")))

    def restore(conn: FakeConnection, line: wire.Line) -> None:
        if line.args[0] == "logs/2":
            raise errors.NotFound("its blocks are gone")
        node._restore(conn, line)

    node.hooks["RESTORE"] = restore
    assert sorted(one.name for one in client.restore("*", dry_run=True, patterns=True)) == names
    with pytest.raises(errors.NotFound, match=r"2 of 3 names were restored; .*its blocks are gone"):
        client.restore("*", patterns=True)
    assert sorted(node.pinned) == ["logs/1", "logs/3"]


def test_audit_with_and_without_wait(node: FakeNode, client: Client) -> None:
    node.responses["AUDIT"]["unreadable"] = [fake_cid(b"x")]
    begun = client.audit()
    assert (node.options, begun.is_done) == ({}, False)
    steps: list[AuditStep] = []
    audited = client.audit(wait=True, progress=steps.append)
    assert node.options == {"wait": True}
    assert (audited.fetched_blocks, audited.unreadable, audited.is_done) == (12, [CID.parse(fake_cid(b"x"))], True)
    assert [step.phase for step in steps] == ["walk", "repair"]
    assert steps[1].left_bytes == 3 * MIB


def test_scrub_gc_and_drain_report_progress(node: FakeNode, client: Client) -> None:
    steps: list[Any] = []
    assert client.scrub(wait=True, progress=steps.append).healed_blocks == 2
    assert client.gc(dry_run=True, progress=steps.append).dry_run
    assert node.options == {"dry_run": True}
    assert client.drain(wait=True, progress=steps.append).is_drained
    assert [type(step) for step in steps] == [
        ScrubStep, AuditStep, DrainStep, DrainStep,
    ]
    assert client.gc().collected_blocks == 5
    assert client.drain(cancel=True).is_draining
    assert node.options == {"cancel": True}
    assert client.forget("b") == ("b" * 32, "b")
    assert node.requests[-1] == ("FORGET", "b")


def test_error_after_progress_keeps_connection(node: FakeNode, client: Client) -> None:
    def refuse(conn: FakeConnection, line: wire.Line) -> None:
        conn.body(line.length)
        conn.part(fake_maintenance.STEPS["DRAIN"][0])
        raise errors.TooFewNodes("the others could hold 1 copy of 2")

    node.hooks["DRAIN"] = refuse
    with pytest.raises(errors.TooFewNodes, match="1 copy of 2"):
        client.drain(wait=True)
    assert client.status().verdict == "healthy"
    assert node.connections == 1


def test_the_status_of_nodes_with_and_without_an_audit(node: FakeNode, client: Client) -> None:
    status = client.status()
    assert status.health is not None
    assert status.health.live_blocks == 100
    assert status.audit is not None
    assert status.audit.last_end == 1700000000
    assert status.members == {"alive": 3}
    assert encode(status) == node.status
    node.status = dict(fake_maintenance.STATUS)
    assert (client.status().health, client.status().left_bytes) == (None, None)


@pytest.mark.parametrize(
    ("where", "wrong"),
    [
        (("verdict",), 1), (("reasons",), "x"), (("members",), {"alive": "3"}), (("members",), []), (("pins",), True),
        (("health",), {"live_blocks": "many"}), (("lost_pins",), [{"cid": "bafy"}]), (("audit", "last_end"), "now"),
        (("audit", "unreadable"), [1]), (("scrub", "bytes"), 1.5), (("scrub", "is_running"), 0),
    ],
)
def test_malformed_status_is_rejected(
    node: FakeNode, client: Client, where: tuple[str, ...], wrong: Any
) -> None:
    inner = node.status
    for key in where[:-1]:
        inner = inner[key]
    inner[where[-1]] = wrong
    with pytest.raises(errors.ProtocolError):
        client.status()


ROWS: list[tuple[Any, dict[str, Any]]] = [
    (AuditStep, fake_maintenance.STEPS["AUDIT"][0]), (Audited, fake_maintenance.RESPONSES["AUDIT"]),
    (ScrubStep, fake_maintenance.STEPS["SCRUB"][0]), (Scrubbed, fake_maintenance.RESPONSES["SCRUB"]),
    (Collected, fake_maintenance.RESPONSES["GC"]), (DrainStep, fake_maintenance.STEPS["DRAIN"][0]),
    (Drained, fake_maintenance.RESPONSES["DRAIN"]), (Forgotten, fake_maintenance.RESPONSES["FORGET"]),
    (Invited, fake_maintenance.RESPONSES["INVITE"]), (AccessToken, fake_maintenance.RESPONSES["TOKEN"]),
    (Status, fake_maintenance.STATUS),
]


@pytest.mark.parametrize(("shape", "row"), ROWS)
def test_report_fields_are_required_and_type_checked(shape: Any, row: dict[str, Any]) -> None:
    parsed = decode(shape, row | {"later": 1})
    assert encode(parsed).items() >= {key: row[key] for key in row if key in shape._fields}.items()
    for key in set(shape._fields) - set(shape._field_defaults):
        with pytest.raises(errors.ProtocolError, match=key):
            decode(shape, {name: value for name, value in row.items() if name != key})
        for wrong in (None, {"x": None}, ["x", None]):
            with pytest.raises(errors.ProtocolError):
                decode(shape, row | {key: wrong})
