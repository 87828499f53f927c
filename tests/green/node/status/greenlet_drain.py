"""Tests when the wait for a drain ends, and what the response reports."""

from __future__ import annotations

import json
from collections import Counter
from types import SimpleNamespace
from unittest.mock import Mock

from p2pfs import green
from p2pfs.ledger.raft.group_view import RaftStatus
from p2pfs.node.handlers.admin.drain_and_can_stop import drain as handle_drain
from p2pfs.node.status import drain
from p2pfs.repair.resync_queue import ZERO_AMOUNT, Amount


def draining() -> Mock:
    """Return mock services of a draining node whose blocks are all replicated elsewhere."""
    diff = SimpleNamespace(missing_by_owner=Counter())
    services = Mock(audit=SimpleNamespace(is_drained=True, surplus=ZERO_AMOUNT, diff=diff, drain_obstacle=""))
    services.cluster.membership.me.drains = True
    services.ledger.status.return_value = RaftStatus()
    services.disk_manager.disks.unavailable.return_value = []
    services.master_keys.keyring.keys = {}
    return services


def drain_response(services: Mock) -> dict:
    """Return the response to `drain --wait`."""
    session = Mock(body=lambda: b'{"wait": true}')
    with green.deadline(20, "the drain"):
        handle_drain(services, session, Mock())
    return json.loads(session.reply.call_args.args[0])


def test_store_after_last_check_does_not_fail_drain() -> None:
    services = draining()

    def store_during_check(copies: int) -> bool:
        services.audit.is_drained, services.audit.surplus = False, Amount(1, 100)
        return True

    services.anti_entropy.is_known_elsewhere = store_during_check
    assert drain_response(services) == {
        "is_draining": True, "is_drained": True, "left_blocks": 0, "left_bytes": 0, "waits_for": "",
    }


def test_node_with_an_unavailable_disk_is_not_drained() -> None:
    services = draining()
    assert drain.is_drained(services)
    services.disk_manager.disks.unavailable.return_value = [SimpleNamespace(id="1f", path="/mnt/a")]
    assert not drain.is_drained(services)
    assert "disk forget 1f" in drain._waits_for(services)


def test_the_wait_ends_when_somebody_else_cancels_the_drain() -> None:
    services = draining()
    services.audit.is_drained = False
    green.Group("test").spawn("cancel", setattr, services.cluster.membership.me, "drains", False)
    response = drain_response(services)
    assert (response["is_draining"], response["is_drained"]) == (False, False)


def test_await_drained_retries_after_concurrent_store() -> None:
    services = draining()
    services.anti_entropy.is_known_elsewhere.side_effect = [False, True]
    assert drain.await_drained(services, 60)
    services.audit.is_drained = False
    assert not drain.await_drained(services, 0.01)


def test_a_voter_is_not_drained() -> None:
    services = draining()
    services.ledger.status.return_value = RaftStatus(voters=("other", services.cluster.id))
    response = drain.drain_status(services)
    assert not response["is_drained"] and "voters" in response["waits_for"]
