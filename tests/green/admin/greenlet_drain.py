"""Tests when the wait for a drain ends, and what the response reports."""

import dataclasses
from collections import Counter
from types import SimpleNamespace
from unittest.mock import Mock

from p2pfs import green
from p2pfs.admin.drain import Drain
from p2pfs.admin.verbs import DrainRequest
from p2pfs.ledger.raft.status import RaftStatus
from p2pfs.repair.resync_queue import ZERO_AMOUNT, Amount


def draining() -> Drain:
    """Return the drain of a node whose blocks are all replicated elsewhere."""
    drain = Drain(*(Mock() for _ in dataclasses.fields(Drain)))
    diff = SimpleNamespace(missing_by_owner=Counter())
    drain.audit = SimpleNamespace(is_drained=True, surplus=ZERO_AMOUNT, diff=diff, drain_obstacle="")
    drain.cluster.membership.me.drains = True
    drain.ledger.status.return_value = RaftStatus()
    drain.disk_manager.disks.unavailable.return_value = []
    drain.master_keys.keyring.keys = {}
    return drain


def drain_response(drain: Drain) -> dict:
    """Return the response to `drain --wait`."""
    with green.deadline(20, "the drain"):
        return drain.drain(Mock(), DrainRequest(wait=True))._asdict()


def test_store_after_last_check_does_not_fail_drain() -> None:
    drain = draining()

    def store_during_check(copies: int) -> bool:
        drain.audit.is_drained, drain.audit.surplus = False, Amount(1, 100)
        return True

    drain.anti_entropy.is_known_elsewhere = store_during_check
    assert drain_response(drain) == {
        "is_draining": True, "is_drained": True, "left_blocks": 0, "left_bytes": 0, "waits_for": "",
    }


def test_node_with_an_unavailable_disk_is_not_drained() -> None:
    drain = draining()
    assert drain.is_drained()
    drain.disk_manager.disks.unavailable.return_value = [SimpleNamespace(id="1f", path="/mnt/a")]
    assert not drain.is_drained()
    assert "disk forget 1f" in drain._waits_for()


def test_the_wait_ends_when_somebody_else_cancels_the_drain() -> None:
    drain = draining()
    drain.audit.is_drained = False
    green.Group("test").spawn("cancel", setattr, drain.cluster.membership.me, "drains", False)
    response = drain_response(drain)
    assert (response["is_draining"], response["is_drained"]) == (False, False)


def test_await_drained_retries_after_concurrent_store() -> None:
    drain = draining()
    drain.anti_entropy.is_known_elsewhere.side_effect = [False, True]
    assert drain.await_drained(60)
    drain.audit.is_drained = False
    assert not drain.await_drained(0.01)


def test_a_voter_is_not_drained() -> None:
    drain = draining()
    drain.ledger.status.return_value = RaftStatus(voters=("other", drain.cluster.id))
    response = drain.drain_status()._asdict()
    assert not response["is_drained"] and "voters" in response["waits_for"]
