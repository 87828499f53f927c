"""No master key is lost while nodes are replaced, or when a history of the ledger is discarded."""

import json
import os

import gevent

from devtools.sim.cluster import DAY_S, pass_time, until
from p2pfs.buckets.master_keys import key_text, master_key_file, registry
from p2pfs.ledger.rows import value_of
from tests.sim.nodes.buckets import SSE, change, get, prepare_fork, put, rows, with_bucket
from tests.sim.nodes.clusters import ONE_COPY, await_healthy, await_problem, start, stop
from tests.sim.nodes.own_ca import own_ca


def saved(machine):
    return set(master_key_file.load(machine.system.path / master_key_file.FILE))


def states(machine, name):
    return {it.version: it.state for it in machine.ask("list_master_keys").versions if it.name == name}


def test_the_last_holder_is_needed_until_another_member_has_saved_the_key(folder):
    pass_time(400 * DAY_S)  # until the CA is valid
    (old,) = cluster = with_bucket(folder, [0], cluster__secret="", **ONE_COPY, **own_ca(folder / "old"))
    put(old, "key", headers=SSE)
    new = cluster.add_machine(s3__master_key_file=str(folder / "unmounted" / "keys"), **own_ca(folder / "new"))
    await_problem(old, "cannot save its master keys")
    assert "has saved the master key default version 1" in str(old.cli("--json", "can-stop", code=1).json["reasons"])
    until(lambda: "master keys" in old.ask("drain").waits_for, "only pins and keys are left")
    gevent.sleep(10)
    assert not (state := old.ask("drain")).is_drained and "master keys" in state.waits_for
    (folder / "unmounted").mkdir()
    assert old.ask("drain", wait=True).is_drained
    stop(old)
    new.crash()
    new.start()
    assert get(new, "key") == b"content"


def test_the_key_of_a_discarded_history_reaches_all_members(folder):
    a, b, c = cluster = with_bucket(folder, [0, 0, 0])
    fork = prepare_fork(cluster)
    put(a, "first")
    a.cli("s3", "kms", "new", "late")
    put(a, "only", headers=dict.fromkeys(SSE, "aws:kms") | {"x-amz-server-side-encryption-aws-kms-key-id": "late"})
    fork()
    until(lambda: states(b, "late") == {1: "current"}, "the key is registered")
    until(lambda: len(saved(a) & saved(b) & saved(c)) == 1, "all members have it")
    b.cli("ledger", "restore")
    assert get(b, "only") == b"content"
    await_healthy(*cluster, voters=3)


def test_no_key_is_erased_while_a_member_is_dead(folder):
    a, b, c = cluster = with_bucket(folder, [0, 0, 0])
    for words in ("new removed", "new rotated", "rm removed"):
        a.cli("s3", "kms", *words.split())
    c.crash()
    (row,) = (it for it in rows(a, registry.VERSION_KIND) if value_of(it)["removed_at"])
    change(a, (row.row_key, json.dumps(value_of(row) | {"removed_at": 1})))
    for _ in range(2):  # the leader looks for versions to erase between these
        a.cli("s3", "kms", "rotate", "--wait", "rotated")
    assert states(b, "removed") == {1: "removed"}
    c.start()
    until(lambda: not any(row.row_key.key in saved(it) for it in cluster), "it is erased")


def test_an_import_of_the_most_keys_takes_few_transactions(folder):
    keys = [key_text.Key(f"{number % 500:0128}", 1, os.urandom(32)) for number in range(registry.MAX_VERSIONS)]
    (folder / "keys").write_bytes(key_text.encode(keys))
    (a,) = start(folder, [0])
    assert len(a.ask("import_master_keys", folder / "keys").added) == len(keys)
    assert len({it.seq for it in rows(a, registry.VERSION_KIND)}) <= len(keys) / registry.BATCH
    assert a.ask("export_master_keys", folder / "again").versions == len(keys)


def test_keys_and_then_a_backup_are_imported_after_the_loss_of_the_ledger(folder):
    (a,) = with_bucket(folder, [0])
    put(a, "key", headers=SSE)
    a.cli("s3", "kms", "export", folder / "keys")
    a.cli("s3", "export", "--metadata-only", folder / "backup")
    a.crash()
    for path in [it for name in ("master-keys*", "ledger.sqlite*", "ledger.jsonl") for it in a.system.path.glob(name)]:
        path.unlink()
    a.start()
    await_problem(a, "accept-loss")
    a.cli("s3", "kms", "import", folder / "keys")
    a.cli("s3", "import", folder / "backup")
    a.cli("ledger", "accept-loss")
    assert get(a, "key") == b"content"
