"""Operator mistakes and disk faults: buckets lose nothing silently, and `status` says what to do."""

import contextlib
import json
import os
import sqlite3

from devtools.harness.s3 import make_key
from devtools.sim.cluster import until
from p2pfs.ledger.rows import RowKey
from p2pfs.ledger.storage.ledger_dump import DIGEST_MASK, checksum
from p2pfs.ledger.storage.ledger_schema import with_checksum
from tests.sim.nodes.buckets import body, by_role, change, get, has_objects, prepare_fork, put, with_bucket
from tests.sim.nodes.clusters import (
    await_healthy,
    await_problem,
    boot,
    collect,
    restart,
    stop,
    stored,
    verdict,
    watch_log,
)

PAGE_BYTES = 4096


def database(machine):
    return contextlib.closing(sqlite3.connect(machine.system.path / "ledger.sqlite"))


def zero_page(machine, name):
    """Checkpoint SQLite's log into the database file, and zero the root page of a table or index."""
    with database(machine) as db:
        db.execute("PRAGMA wal_checkpoint(TRUNCATE)")
        [page] = db.execute("SELECT rootpage - 1 FROM sqlite_master WHERE name = ?", (name,)).fetchone()
    with (machine.system.path / "ledger.sqlite").open("r+b") as file:
        os.pwrite(file.fileno(), bytes(PAGE_BYTES), page * PAGE_BYTES)


def damage_row(machine, key):
    """Also take away the journal, which could repair it, and return where that is."""
    path = machine.system.path / "ledger.sqlite"
    path.write_bytes(path.read_bytes().replace(key.encode(), b"key1#"))
    return path.with_suffix(".jsonl").rename(machine.folder / "ledger.jsonl")


# --- damage ------------------------------------------------------------------------------------------

def test_lost_ledger_pauses_gc_until_accept_loss(folder):
    (a,) = cluster = with_bucket(folder, [0], 20)
    blocks = stored(cluster)
    a.crash()
    zero_page(a, "rows_by_seq")
    a.start()
    await_healthy(a, voters=1)
    assert not collect(a) and stored(cluster) == blocks and has_objects(a, 20)

    stop(a)
    for name in ("ledger.sqlite", "ledger.jsonl"):
        (a.system.path / name).unlink()
    a.start()
    for _ in range(2):
        assert "accept-loss" in collect(a) and stored(cluster) == blocks
        await_problem(a, "accept-loss")
        restart(a)
    a.cli("ledger", "accept-loss")
    await_healthy(a, voters=1)
    assert not collect(a) and not stored(cluster)


def test_a_partly_salvaged_ledger_answers_nothing_until_the_loss_is_accepted(folder):
    (a,) = cluster = with_bucket(folder, [0], 20)
    blocks = stored(cluster)
    stop(a)
    journal = damage_row(a, "key13")
    a.start()
    response = a.s3("GET", "/bkt/key13")
    assert response.status == 503 and b"accept-loss" in response.body
    assert collect(a) and stored(cluster) == blocks
    a.cli("s3", "import", journal)
    a.cli("ledger", "accept-loss")
    assert has_objects(a, 20)
    await_healthy(a, voters=1)


def test_status_names_access_keys_whose_secret_is_lost(folder):
    (a,) = with_bucket(folder, [0])
    stop(a)
    a.options |= {"cluster.secret": "", "node.listen": "127.0.0.1:4801"}
    (a.system.path / "cluster").unlink()
    a.start()
    await_problem(a, "cannot decrypt the access keys tests")


def test_a_running_follower_repairs_a_bad_page_and_a_row_that_differs(folder):
    cluster = with_bucket(folder, [0, 0, 0], 20)
    first, follower, _ = by_role(cluster)
    log = watch_log(follower)
    zero_page(follower, "rows")
    (follower.system.path / "ledger.jsonl").write_bytes(b"")
    put(first, "key20", body(20))
    assert has_objects(follower, 21)
    await_healthy(*cluster, voters=3)
    assert "the ledger is damaged" in str(log)

    stop(follower)
    with database(follower) as db, db:  # as a bit flip from before rows had checksums: changed, but self-consistent
        *fields, value, old = db.execute(
            "SELECT kind, bucket, key, version, seq, value, checksum FROM rows WHERE key = 'key7'").fetchone()
        new = checksum(*fields, value := value.replace('"etag":"', '"etag":"0'))
        db.execute("UPDATE rows SET value = ?, checksum = ? WHERE key = 'key7'", (value, new))
        digest = int(db.execute("SELECT value FROM meta WHERE key = 'digest'").fetchone()[0]) - old + new
        db.execute("REPLACE INTO meta VALUES (?, ?, ?)", with_checksum("digest", str(digest & DIGEST_MASK)))
    follower.start()
    await_problem(first, "1 acknowledged change")
    assert [*map(len, {it.s3("HEAD", "/bkt/key7").headers["ETag"] for it in cluster})] == [34]


def test_rows_that_any_of_three_damaged_copies_had_intact_are_kept(folder):
    a, b, c = cluster = with_bucket(folder, [0, 0, 0], 13)
    stop(*cluster)
    for number, machine in enumerate(cluster):
        damage_row(machine, f"key1{number}")
    boot(*cluster)
    assert a.s3("GET", "/bkt/key11").status == 503
    await_problem(a, "1 acknowledged change")
    b.cli("ledger", "accept-loss")
    b.cli("ledger", "restore")
    assert has_objects(c, 13)


# --- restores ----------------------------------------------------------------------------------------

def test_two_restored_nodes_wait_for_the_third_and_nothing_is_lost(folder):
    a, b, c = cluster = with_bucket(folder, [0, 0, 0], 2, cluster__replicas="3", cluster__write_quorum="3")
    backups = [it.system.back_up() for it in (b, c)]
    put(a, "key0", b"newer")
    stop(*cluster)
    for put_back in backups:
        put_back()
    boot(b, c)
    await_problem(b, "start a")
    a.start()
    await_healthy(*cluster, voters=3)
    assert [get(it, "key0") for it in cluster] == [b"newer"] * 3


def test_all_nodes_can_be_moved_to_other_disks_at_once(folder):
    cluster = with_bucket(folder, [0, 0, 0], 2)
    stop(*cluster)
    for machine in cluster:
        machine.system.back_up()()
    boot(*cluster)
    assert has_objects(cluster[1], 2)
    await_healthy(*cluster, voters=3)


def test_discarded_history_is_kept_as_conflicts(folder):
    a, b, c = cluster = with_bucket(folder, [0, 0, 0], 3)
    fork = prepare_fork(cluster)
    for number in range(8):
        put(a, "key0", b"overwritten %d" % number)
    put(a, "only", b"only here")
    assert a.s3("DELETE", "/bkt/key1").status == 204
    fork()
    assert get(a, "key0") == body(0), "it never answers from its own history"
    for number in range(20):
        put(b, f"new{number}", body(100 + number))
    await_problem(c, "3 acknowledged changes")
    restart(*cluster)
    until(lambda: not collect(*cluster), "garbage is collected", 3)
    assert verdict(a) != "healthy" and get(a, "new19") == body(119)
    b.cli("ledger", "restore", "--force")
    for machine in cluster:
        assert [get(machine, key) for key in ("key0", "only", "key1")] == [b"overwritten 7", b"only here", 404]


def test_buckets_survive_new_nodes_that_made_their_own_while_the_seed_was_silent(folder):
    (a,) = cluster = with_bucket(folder, [0], 2)
    a.pause()
    b, c, _ = (cluster.add_machine() for _ in range(3))
    until(lambda: b.ask("status").members["alive"] == 3, "the new nodes have met")
    until(lambda: make_key(b.control) or True, "they have an access key")
    b.ask("create_bucket", "other")
    until(lambda: len(b.ask("status").ledger.voters) == 3, "they are all voters", 300)
    a.resume()
    await_problem(c, "acknowledged changes")
    until(lambda: not collect(*cluster), "garbage is collected", 3)
    b.cli("ledger", "restore", "--force")  # both sides have made the same access key
    assert all(has_objects(it, 2) and it.s3("HEAD", "/other").status == 200 for it in cluster)


def test_node_restored_from_before_the_cluster_follows_it(folder):
    (a,) = cluster = with_bucket(folder, [0])
    put_back = a.system.back_up()
    b, c = cluster.add_machine(), cluster.add_machine()
    await_healthy(*cluster, voters=3)
    put(b, "key0", body(0))
    for machine in cluster:
        machine.crash()
    put_back()
    boot(*cluster)
    await_healthy(*cluster, voters=3)
    assert has_objects(a, 1) and has_objects(c, 1)


def test_new_node_does_not_read_from_a_partial_snapshot(folder):
    (a,) = cluster = with_bucket(folder, [0])
    for number in range(50):  # more than the Raft log keeps, and enough for several chunks of a snapshot
        change(a, *((RowKey("filler", "", f"{number}.{it}"), json.dumps({"x": "x" * 10_000})) for it in range(20)))
    put(a, "key0", body(0))
    late = cluster.add_machine()
    assert has_objects(late, 1)
    await_healthy(late, voters=2)
