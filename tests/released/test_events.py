"""Version 0.1 causes no events as the leader. No rule is made beside it, and `status` names one that comes later."""

from __future__ import annotations

from pathlib import Path

import pytest

from devtools.harness import raft
from devtools.harness.cluster import Node, wait_until
from devtools.harness.webhook import names_by_key, receiving, rules_document
from tests.released.checkout import checkout, is_in_history
from tests.released.mixed import WAIT_S, MixedCluster, s3, use

RELEASE = "0f0efe92"


@pytest.mark.slow
def test_an_older_leader_takes_writes_and_keeps_the_backlog(tmp_path: Path) -> None:
    if not is_in_history(RELEASE):
        pytest.skip(f"git has no commit {RELEASE}")
    release = checkout(RELEASE, tmp_path / "release")
    cluster = MixedCluster(tmp_path, 3, release)
    first, second, old = cluster

    def restart_old(tree: Path | None) -> None:
        old.stop()
        use(old, tree)
        old.start()
        cluster.wait_alive()

    def put(key: str) -> None:
        wait_until(lambda: s3(first)("PUT", f"/bucket/{key}", b"x").status == 200, WAIT_S, f"{key} is written")

    def put_rules() -> int:
        return s3(first)("PUT", "/bucket", rules_document("main"), {"notification": ""}).status

    def elect(node: Node) -> None:
        def leads() -> bool:
            first.cli("ledger", "transfer-leader", node.name, check=False)
            return cluster.leader() is node

        wait_until(leads, WAIT_S, f"{node.name} leads")

    with receiving() as receiver:
        receiver.status = lambda message: 503
        for node in (first, second):
            use(node, None)
            node.options["s3.webhooks"] = f"main {receiver.url}"
        with cluster:
            cluster.bootstrap(first)
            assert put_rules() == 501
            restart_old(None)
            wait_until(lambda: put_rules() == 200, WAIT_S, "the rules are accepted")
            put("before")
            restart_old(release)
            wait_until(lambda: "writes cause no events" in raft.reasons(first), WAIT_S, "status says so")
            elect(old)
            put("unreported")
            elect(second)
            put("after")
            receiver.status = lambda message: 200
            receiver.wait("bucket", 2)
            assert names_by_key(receiver.messages).keys() == {"before", "after"}
