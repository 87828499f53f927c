"""No master key is lost while nodes are replaced, or when a history of the ledger is discarded."""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

from devtools.harness.cluster import Node, wait_until
from devtools.harness.raft import await_voters, reasons, with_s3
from devtools.harness.s3 import make_key
from p2pfs import Client
from p2pfs.core.master_keys import key_text, registry
from p2pfs.core.meta.ledger import RowKey, value_of
from tests.cluster.buckets import boto, change, read, rows, serving
from tests.cluster.encryption.kms_commands import SSE, WAIT_S, kms, lose_keys, saved, states
from tests.sockets import issue_tls_files


def test_the_last_holder_is_needed_until_another_member_has_saved_the_key(tmp_path: Path) -> None:
    old, new = cluster = with_s3(tmp_path, 2)
    for node in cluster:  # with an own CA
        files = issue_tls_files(tmp_path / f"{node.name}.pki")
        Path(files.key).chmod(0o600)
        node.options |= dict(zip(("cluster.tls_ca", "cluster.tls_cert", "cluster.tls_key"), files.files, strict=True))
        node.options |= {"cluster.secret": "", "cluster.replicas": "1", "cluster.write_quorum": "1"}
    new.options["s3.master_key_file"] = str(tmp_path / "unmounted" / "keys")
    with contextlib.closing(cluster):
        old.start()
        make_key(old.control)
        boto(old).create_bucket(Bucket="bkt")
        boto(old).put_object(Bucket="bkt", Key="k", Body=b"content", **SSE)
        new.start()
        wait_until(lambda: "cannot save its master keys" in reasons(old), WAIT_S, "the key is only in memory")
        assert "has saved the master key default version 1" in str(old.json("can-stop", check=False)[0]["reasons"])
        with Client(old.control) as client:
            def is_rest_done() -> bool:
                state = client.drain()
                assert not state.is_drained
                return "master keys" in state.waits_for

            wait_until(is_rest_done, WAIT_S, "only pins and keys are left")
            assert is_rest_done() and is_rest_done()
            (tmp_path / "unmounted").mkdir()
            assert client.drain(wait=True).is_drained
        old.stop()
        new.kill()
        new.start()
        assert read(boto(new), "bkt", "k") == b"content"


def test_the_key_of_a_discarded_history_reaches_all_members(tmp_path: Path) -> None:
    def put(node: Node, key: str, **encryption: str) -> None:
        boto(node, retries={"total_max_attempts": 10}).put_object(Bucket="bkt", Key=key, Body=b"x", **encryption)

    with with_s3(tmp_path, 3) as cluster:
        a, b, c = cluster
        make_key(a.control)
        boto(a).create_bucket(Bucket="bkt")
        await_voters(cluster, 3)
        for node in cluster:
            node.stop()
        snapshot = {path: path.read_bytes() for node in (b, c) for path in node.data_dir.glob("ledger.[sj]*[el]")}
        cluster.start()
        put(a, "first")
        a.cli("s3", "kms", "new", "late")
        put(a, "only", **kms("late"))
        term = a.metric("p2pfs_raft_term")
        for node in cluster:
            node.stop()
        for path, data in snapshot.items():
            path.write_bytes(data)
        for path in (*b.data_dir.glob("master-keys*"), *c.data_dir.glob("master-keys*")):
            path.unlink()
        while True:  # until a can no longer win an election
            b.start(), c.start()
            put(b, "early")
            if b.metric("p2pfs_raft_term") > term:
                break
            b.stop(), c.stop()
        a.start()
        wait_until(lambda: states(b, "late") == {1: "current"}, WAIT_S, "the key is registered")
        wait_until(lambda: len(saved(a) & saved(b) & saved(c)) == 1, WAIT_S, "all members have it")
        b.cli("ledger", "restore")
        assert read(boto(b), "bkt", "only") == b"x"
        await_voters(cluster, 3)


def test_no_key_is_erased_while_a_member_is_away(tmp_path: Path) -> None:
    with serving(tmp_path, 3) as cluster:
        a, b, c = cluster
        await_voters(cluster, 3)
        for name in ("removed", "rotated"):
            a.cli("s3", "kms", "new", name)
        a.cli("s3", "kms", "rm", "removed")
        c.kill()
        (row,) = (it for it in rows(a, registry.VERSION_KIND) if value_of(it)["removed_at"])
        change(a, (RowKey(registry.VERSION_KIND, "", row.row_key.key), value_of(row) | {"removed_at": 1}))
        for _ in range(2):  # the leader looks for versions to erase between these
            a.cli("s3", "kms", "rotate", "--wait", "rotated")
        assert states(b, "removed") == {1: "removed"}
        c.start()
        wait_until(lambda: not any(row.row_key.key in saved(it) for it in cluster), WAIT_S, "it is erased")


def test_an_import_of_the_most_keys_takes_few_transactions(tmp_path: Path) -> None:
    keys = [key_text.Key(f"{number % 500:0128}", 1, os.urandom(32)) for number in range(registry.MAX_VERSIONS)]
    (tmp_path / "keys").write_bytes(key_text.encode(keys))
    with serving(tmp_path, with_key=False) as (node,), Client(node.control) as client:
        assert len(client.import_master_keys(tmp_path / "keys").added) == len(keys)
        assert len({it.seq for it in rows(node, registry.VERSION_KIND)}) <= len(keys) / registry.BATCH
        assert client.export_master_keys(tmp_path / "again").versions == len(keys)


def test_keys_and_then_a_backup_are_imported_after_the_loss_of_the_ledger(tmp_path: Path) -> None:
    with serving(tmp_path) as (node,):
        s3 = boto(node)
        s3.create_bucket(Bucket="bkt")
        s3.put_object(Bucket="bkt", Key="k", Body=b"content", **SSE)
        node.cli("s3", "kms", "export", str(tmp_path / "keys"))
        node.cli("s3", "export", "--metadata-only", str(tmp_path / "backup"))
        lose_keys(node)
        for path in (*node.data_dir.glob("ledger.sqlite*"), node.data_dir / "ledger.jsonl"):
            path.unlink(missing_ok=True)
        node.start()
        wait_until(lambda: "accept-loss" in reasons(node), WAIT_S, "the loss shows")
        node.cli("s3", "kms", "import", str(tmp_path / "keys"))
        node.cli("s3", "import", str(tmp_path / "backup"))
        node.cli("ledger", "accept-loss")
        assert read(s3, "bkt", "k") == b"content"
