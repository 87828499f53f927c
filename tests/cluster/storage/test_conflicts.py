"""Tests `p2pfs-cli ledger` on real nodes. A discarded history is simulated by undoing S3 requests."""

import contextlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from devtools.harness.cluster import Node, wait_until
from devtools.harness.raft import await_voters, leader
from devtools.harness.s3 import make_key
from p2pfs import errors
from p2pfs.ledger import conflict_rows
from p2pfs.ledger.rows import Row, RowKey
from tests.cluster.buckets import boto, change, contents, listed_keys, read, rows, serving

pytestmark = pytest.mark.trouble


@pytest.fixture(scope="module")
def lone(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Node, Any]]:
    with serving(tmp_path_factory.mktemp("conflicts")) as (node,):
        yield node, boto(node)


@pytest.fixture
def node(lone: tuple[Node, Any]) -> Node:
    return lone[0]


@pytest.fixture
def s3(lone: tuple[Node, Any]) -> Any:
    return lone[1]


@contextlib.contextmanager
def discarded(node: Node, *buckets: str) -> Iterator[None]:
    """Undo the writes made in the `with` block, and record them as conflicts."""
    def state() -> dict[RowKey, Row]:
        groups = [("bucket", ""), ("key", ""), *((kind, it) for it in buckets for kind in ("object", "version"))]
        return {row.row_key: row for group in groups for row in rows(node, *group)}

    before = state()
    yield
    after = state()
    changed = [row_key for row_key in {*before, *after} if before.get(row_key) != after.get(row_key)]
    change(node, *((row_key, before[row_key].value if row_key in before else None) for row_key in changed))
    now = state()
    change(
        node,
        *(
            (
                conflict_rows.conflict_key("h1", row_key),
                after[row_key].value if row_key in after else conflict_rows.removal_value(now[row_key].seq),
            )
            for row_key in changed
        ),
    )


def list_conflicts(node: Node, *scope: str) -> list[tuple[str, str]]:
    return sorted((row["name"], row["change"]) for row in node.json("ledger", "conflicts", *scope))


def test_rows_replaced_by_restore_become_conflicts(node: Node, s3: Any) -> None:
    s3.create_bucket(Bucket="plain")
    for key in ("overwritten", "deleted"):
        s3.put_object(Bucket="plain", Key=key, Body=b"common")
    with discarded(node, "plain"):
        for key in ("overwritten", "new", "both", "unwanted/x"):
            s3.put_object(Bucket="plain", Key=key, Body=b"discarded")
        s3.delete_object(Bucket="plain", Key="deleted")
    s3.put_object(Bucket="plain", Key="both", Body=b"surviving")
    assert list_conflicts(node, "s3://plain/de") == [("s3://plain/deleted", "remove")]
    assert node.json("ledger", "discard", "s3://plain/unwanted/")[-1]["discarded"] == 1

    for _ in range(2):  # the second run does not undo the first
        done = node.cli("ledger", "restore", check=False)
        assert done.returncode == 1 and "kept  s3://plain/both: the cluster has a newer object" in done.stdout
        assert {it["Key"]: it["Body"] for it in contents(s3, "plain")} == {
            "both": b"surviving", "new": b"discarded", "overwritten": b"discarded"}
    node.cli("ledger", "restore", "--force")
    assert read(s3, "plain", "both") == b"discarded"
    left = {row["name"]: node.cli("cat", row["cid"]).stdout for row in node.json("ledger", "conflicts")}
    assert left == {"s3://plain/both": "surviving", "s3://plain/deleted": "common", "s3://plain/overwritten": "common"}
    node.cli("ledger", "discard")
    assert not list_conflicts(node)


def test_versions_buckets_and_access_keys_are_restored(node: Node, s3: Any) -> None:
    s3.create_bucket(Bucket="versioned")
    s3.create_bucket(Bucket="removed")
    s3.put_bucket_versioning(Bucket="versioned", VersioningConfiguration={"Status": "Enabled"})
    for key in ("overwritten", "deleted", "undeleted"):
        s3.put_object(Bucket="versioned", Key=key, Body=b"common")
    marker = s3.delete_object(Bucket="versioned", Key="undeleted")["VersionId"]
    make_key(node.control, "revoked")
    with discarded(node, "versioned", "created"):
        s3.put_object(Bucket="versioned", Key="overwritten", Body=b"discarded")
        s3.delete_object(Bucket="versioned", Key="deleted")
        s3.delete_object(Bucket="versioned", Key="undeleted", VersionId=marker)
        s3.delete_bucket(Bucket="removed")
        s3.create_bucket(Bucket="created")
        s3.put_object(Bucket="created", Key="k", Body=b"discarded")
        make_key(node.control, "granted")
        node.cli("s3", "key", "rm", "revoked")
        expected = contents(s3, "versioned"), contents(s3, "created"), listed_keys(node)
    assert "secret" not in node.cli("--json", "ledger", "conflicts").stdout
    done = node.json("ledger", "restore")[-1]
    assert (contents(s3, "versioned"), contents(s3, "created"), listed_keys(node)) == expected
    assert [name for name, _ in list_conflicts(node)] == ["revoked", "s3://removed", "s3://versioned/undeleted"]
    node.cli("ledger", "discard", f"--history={done['displaced_history']}")
    assert not list_conflicts(node)


def test_a_version_that_was_locked_meanwhile_stays(node: Node, s3: Any) -> None:
    s3.create_bucket(Bucket="locked", ObjectLockEnabledForBucket=True)
    first, _ = (s3.put_object(Bucket="locked", Key="k", Body=body)["VersionId"] for body in (b"first", b"second"))
    with discarded(node, "locked"):
        s3.delete_object(Bucket="locked", Key="k", VersionId=first)
    s3.put_object_legal_hold(Bucket="locked", Key="k", VersionId=first, LegalHold={"Status": "ON"})
    done = node.cli("ledger", "restore", "--force", "s3://locked", check=False)
    assert done.returncode == 1 and "locked" in done.stdout
    assert read(s3, "locked", "k", VersionId=first) == b"first"
    assert node.json("ledger", "discard")[-1]["discarded"] == 1


def test_single_node_cannot_transfer_leadership(node: Node) -> None:
    assert node.cli("ledger", "transfer-leader", "nobody", check=False).returncode == errors.NotFound.exit_code
    assert node.cli("ledger", "transfer-leader", check=False).returncode == errors.Refused.exit_code


@pytest.mark.slow
def test_leadership_is_transferred_at_any_node(tmp_path: Path) -> None:
    with serving(tmp_path, 3) as (a, b, c):
        await_voters((a, b, c), 3)
        assert b.cli("ledger", "transfer-leader", c.name).stdout == f"{c.name} is the leader\n"
        assert leader((a, b, c)) is c
        assert c.json("ledger", "transfer-leader")[0]["name"] in (a.name, b.name)


@pytest.mark.slow
def test_writes_lost_in_majority_rollback_are_restored(tmp_path: Path) -> None:
    with serving(tmp_path, 3) as nodes:
        a, b, c = nodes
        s3 = boto(a)
        s3.create_bucket(Bucket="forked")
        s3.put_bucket_versioning(Bucket="forked", VersioningConfiguration={"Status": "Enabled"})
        for key in ("overwritten", "deleted"):
            s3.put_object(Bucket="forked", Key=key, Body=b"common")
        await_voters(nodes, 3)
        for node in nodes:
            node.stop()
        files = [node.data_dir / name for node in (b, c) for name in ("ledger.sqlite", "ledger.jsonl")]
        snapshot = {path: path.read_bytes() for path in files}
        nodes.start()
        s3.put_object(Bucket="forked", Key="overwritten", Body=b"discarded")
        s3.delete_object(Bucket="forked", Key="deleted")
        expected, term = contents(s3, "forked"), a.metric("p2pfs_raft_term")
        for node in nodes:
            node.stop()
        # overwrite in place, like a VM snapshot, so that the nodes cannot detect the rollback
        for path, data in snapshot.items():
            path.write_bytes(data)
        while True:
            b.start()
            c.start()
            wait_until(lambda: not b.cli("s3", "key", "new", check=False).returncode, 60, "the copies go on alone")
            if b.metric("p2pfs_raft_term") > term:  # otherwise a can win an election, and its history prevails
                break
            b.stop()
            c.stop()
        a.start()
        wait_until(lambda: len(list_conflicts(b)) >= 4, 60, "the discarded history is reported")
        b.cli("ledger", "restore")
        assert contents(s3, "forked") == expected and not list_conflicts(c)
