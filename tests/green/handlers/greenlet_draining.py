"""Tests when the wait for a drain ends, and what the response reports."""

from __future__ import annotations

import json
from collections import Counter
from types import SimpleNamespace
from unittest.mock import Mock

from p2pfs import green
from p2pfs.core.raft.status import RaftStatus
from p2pfs.node.handlers import admin
from p2pfs.node.repair.resync_queue import NOTHING, Amount


def draining() -> Mock:
    """Return mock services of a draining node whose blocks are all replicated elsewhere."""
    services = Mock(audit=SimpleNamespace(is_drained=True, surplus=NOTHING, lacking=Counter()))
    services.cluster.membership.me.drains = True
    services.ledger.status.return_value = RaftStatus()
    return services


def answer_of(services: Mock) -> dict:
    """Return the response to `drain --wait`."""
    session = Mock(body=lambda: b'{"wait": true}')
    with green.deadline(20, "the drain"):
        admin.drain(services, session, Mock())
    return json.loads(session.reply.call_args.args[0])


def test_a_store_that_comes_after_the_last_look_does_not_fail_the_drain() -> None:
    services = draining()

    def while_others_are_asked(copies: int) -> bool:
        services.audit.is_drained, services.audit.surplus = False, Amount(1, 100)
        return True

    services.anti_entropy.is_known_elsewhere = while_others_are_asked
    assert answer_of(services) == {
        "is_draining": True, "is_drained": True, "left_blocks": 0, "left_bytes": 0, "waits_for": "",
    }


def test_the_wait_ends_when_somebody_else_cancels_the_drain() -> None:
    services = draining()
    services.audit.is_drained = False
    green.Group("test").spawn("cancel", setattr, services.cluster.membership.me, "drains", False)
    answer = answer_of(services)
    assert (answer["is_draining"], answer["is_drained"]) == (False, False)


def test_a_node_that_stops_looks_again_when_it_meets_a_store_on_its_way() -> None:
    services = draining()
    services.anti_entropy.is_known_elsewhere.side_effect = [False, True]
    assert admin.await_drained(services, 60)
    services.audit.is_drained = False
    assert not admin.await_drained(services, 0.01)


def test_a_voter_is_not_drained() -> None:
    services = draining()
    services.ledger.status.return_value = RaftStatus(voters=("other", services.cluster.id))
    answer = admin._look(services)
    assert not answer["is_drained"] and "voters" in answer["waits_for"]
