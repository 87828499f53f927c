"""Event notifications beside older versions."""

from __future__ import annotations

from pathlib import Path

import pytest

from devtools.harness import raft
from devtools.harness.checkout import checkout, is_in_history
from devtools.harness.cluster import Node, wait_until
from devtools.harness.s3 import make_key
from devtools.harness.webhook import names_by_key, receiving, rules_document
from tests.released.mixed import WAIT_S, MixedCluster, s3, use

RELEASE = "0f0efe92"
WITHOUT_LITERAL_FILTERS = "10adf7f5"


@pytest.mark.slow
def test_an_older_leader_takes_writes_and_keeps_the_backlog(tmp_path: Path) -> None:
    """Version 0.1 causes no events. No rule is made beside it, and `status` names one that comes later."""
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


@pytest.mark.slow
def test_a_filter_with_a_plus_works_whichever_version_stored_it(tmp_path: Path) -> None:
    if not is_in_history(WITHOUT_LITERAL_FILTERS):
        pytest.skip(f"git has no commit {WITHOUT_LITERAL_FILTERS}")
    cluster = MixedCluster(tmp_path, 2, checkout(WITHOUT_LITERAL_FILTERS, tmp_path / "release"))
    new, old = cluster
    use(new, None)
    prefix = b"<Filter><S3Key><FilterRule><Name>prefix</Name><Value>c++/</Value></FilterRule></S3Key></Filter>"
    rules, query = rules_document("main").replace(b"</Id>", b"</Id>" + prefix), {"notification": ""}
    with receiving() as receiver:
        for node in cluster:
            node.options["s3.webhooks"] = f"main {receiver.url}"
        with cluster:
            make_key(new.control)
            for bucket, writer, reader in (("by-old", old, new), ("by-new", new, old)):
                assert s3(writer)("PUT", f"/{bucket}").status == 200
                assert s3(writer)("PUT", f"/{bucket}", rules, query).status == 200
                assert s3(reader)("GET", f"/{bucket}", query=query).texts("Value") == ["c++/"]
                assert cluster.leader() is new
                for key in ("c/a", "c++/a", "c  /a"):
                    assert s3(reader)("PUT", f"/{bucket}/{key}").status == 200
                names = names_by_key(receiver.wait(bucket, 2))
                assert names == {key: ["ObjectCreated:Put"] for key in ("c++/a", "c  /a")}
