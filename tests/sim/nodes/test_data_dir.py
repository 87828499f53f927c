"""A node whose `data_dir` is lost, or put back from a backup, recovers from the copy of its metadata on its disks."""

import os
import shutil
from pathlib import Path

import gevent
import pytest

from devtools.harness.s3 import make_key
from devtools.sim.cluster import until
from p2pfs import errors
from p2pfs.ledger.storage import ledger_recovery
from p2pfs.metadata_copy.disk_copy import FOLDER
from p2pfs.metadata_copy.position import STARTS_FILE
from tests.sim.nodes.buckets import get, has_objects, put, with_bucket
from tests.sim.nodes.clusters import (
    advised,
    await_healthy,
    await_problem,
    boot,
    collect,
    leaves,
    pin,
    pins,
    restart,
    start,
    stop,
    store,
    stored,
    verdict,
)
from tests.sim.nodes.data_dirs import await_copies, holders, recover, refusal, restore_as_told


def metadata(drives):
    return {(it.name, path.name): path.read_bytes() for it in drives for path in it.path.glob(f"{FOLDER}/*")}


def accept_catalog(machine):
    (machine.system.path / "catalog.accept-loss").touch()
    restart(machine)


# --- outdated ----------------------------------------------------------------------------------------

@pytest.mark.parametrize("accident", ["stopped", "killed", "in-place", "without-starts"])
def test_single_machine_names_the_command(folder, accident):
    (a,) = cluster = start(folder / "a b", [2])
    pin(a, "early", "removed")
    if accident != "killed":  # otherwise the backup has no ledger
        make_key(a.control)
    put_back = a.system.back_up()
    pin(a, "late")
    a.cli("rm", "removed")
    if accident == "killed":
        make_key(a.control)
    a.cli("s3", "mb", "bkt")
    put(a, "key")
    await_copies(a)
    a.crash() if accident == "killed" else stop(a)
    put_back(in_place=accident == "in-place")
    if accident == "without-starts":  # as from an earlier version
        (a.system.path / STARTS_FILE).unlink()
    before, blocks = metadata(a.drives), stored(cluster)
    for _ in range(2):
        assert refusal(a) and metadata(a.drives) == before
    restore_as_told(a)
    assert pins(a) == {"early", "late"} and get(a, "key") == b"content"
    collect(a)
    assert stored(cluster) == blocks and a.cli("ledger", "conflicts").out == ""
    accept_catalog(a)
    await_healthy(a)


def test_clean_stop_copies_a_ledger_that_was_just_made(folder):
    (a,) = start(folder, [1], s3__listen="")
    make_key(a.control)
    (journal := a.system.path / "ledger.jsonl").unlink(missing_ok=True)  # it is written within a second
    stop(a)
    assert journal.exists() and any(name.startswith("ledger.jsonl.") for _, name in metadata(a.bays.values()))


def test_conversion_of_an_older_pin_counts_as_newer(folder):
    (a,) = start(folder, [4])
    store(a, leaves(12), "large", parity="2+1")
    pin(a, "later")
    put_back = a.system.back_up()
    a.cli("convert", "--parity=3+1", "--wait", "large")  # its stamp stays below that of the later pin
    converted = a.cli("--json", "ls")
    stop(a)
    put_back()
    restore_as_told(a)
    assert a.cli("--json", "ls") == converted


def test_disks_with_the_newer_metadata_return_after_the_start(folder):
    (a,) = cluster = with_bucket(folder, [4], cluster__write_quorum="1")
    put_back = a.system.back_up()
    pin(a, *(late := [f"late-{number}" for number in range(20)]))
    put(a, "late")
    newer = await_copies(a)
    stop(a)
    put_back()
    before, blocks = metadata(newer), stored(cluster)
    for drive in newer:
        a.pull(drive)

    a.start()
    pin(a, "forked")
    for number in range(5):  # this ledger overtakes the one on the disks
        put(a, f"forked-{number}")
    restart(a)
    collect(a)
    for drive in newer:
        a.insert(drive)
    until(lambda: advised(a, action="restart-node"), "status advises a restart")
    collect(a)
    stop(a)
    assert metadata(newer) == before and stored(cluster) >= blocks

    restore_as_told(a)
    assert pins(a) == {"forked", *late} and get(a, "late") == b"content"
    until(lambda: a.cli("ledger", "conflicts").out.count("forked-") == 5, "they are conflicts")
    a.cli("ledger", "restore")
    assert get(a, "forked-4") == b"content"
    restart(a)


def test_outdated_copy_on_a_returning_disk_is_replaced(folder):
    (a,) = start(folder, [2], cluster__write_quorum="1")
    make_key(a.control)
    pin(a, "early")
    stop(a)
    a.pull(away := a.drives[1])
    a.start()
    pin(a, "late")
    a.cli("s3", "mb", "bkt")
    a.cli("scrub", "--wait")  # rewrites the ledger's journal
    a.insert(away)
    await_copies(a)
    await_healthy(a)


@pytest.mark.parametrize("count", [1, 3])
def test_members_use_the_newer_metadata(folder, count):
    a, _, _ = cluster = with_bucket(folder, [1, 1, 1], cluster__replicas="3")
    backups = [it.system.back_up() for it in cluster.machines[:count]]
    pin(a, "late")
    put(a, "key")
    for machine in cluster:  # a member that lags would make the object a conflict
        await_copies(machine)
    stop(*cluster)
    for put_back in backups:
        put_back()
    blocks = stored(cluster)
    boot(*cluster)
    collect(*cluster)
    await_healthy(a) if count == 1 else a.cli("ledger", "accept-loss")
    assert stored(cluster) == blocks and pins(a) == {"late"} and get(a, "key") == b"content"


# --- lost --------------------------------------------------------------------------------------------

def test_single_machine_gets_back_files_buckets_and_keys(folder):
    # Without a cluster's secret, the access key is encrypted with the node's own.
    (a,) = cluster = with_bucket(folder, [3], cluster__secret="", node__listen="127.0.0.1:4801")
    pin(a, "early")
    (early,), (first, second, _) = a.ask("pins"), await_copies(a)
    shutil.copytree(first.path / FOLDER, folder / "stale")
    pin(a, "late")
    put(a, "key")
    await_copies(a)
    copy = Path(shutil.copytree(second.path / FOLDER, folder / "current"))
    assert {it.stat().st_mode & 0o077 for it in (copy, *copy.iterdir())} == {0}
    pin(a, "not-copied")
    a.crash()
    for bay, state in zip(a.bays, ("stale", "current", "stale"), strict=True):
        shutil.rmtree(bay / FOLDER)
        shutil.copytree(folder / state, bay / FOLDER)
    identity, blocks = (a.system.path / "identity.pem").read_bytes(), stored(cluster)
    a.node_command("restore", "-c", "FILE", code=errors.Refused.exit_code)
    a.system.wipe()
    assert "p2pfs-node restore -c FILE" in refusal(a, errors.Unready) and os.listdir(a.system.path) == []

    recover(folder / "early", early.cid, *a.bays)
    recover(folder / "log", "s3://bkt", folder / "out", *a.bays)
    assert (folder / "early").read_bytes() == b"early" * 1000 and (folder / "out" / "key").read_bytes() == b"content"

    said = a.node_command("restore", "-c", "FILE").out
    assert f"from {second.path}" in said and "p2pfs-node accept" in said
    assert (a.system.path / "identity.pem").read_bytes() == identity
    a.start()
    assert pins(a) == {"early", "late"}
    collect(a)
    assert verdict(a) == "at-risk" and a.s3("GET", "/bkt/key").status == 503
    a.cli("ledger", "accept-loss")
    assert get(a, "key") == b"content" and collect(a) and stored(cluster) == blocks
    accept_catalog(a)
    assert not collect(a) and len(stored(cluster)) == len(blocks) - 1
    assert pins(a) == {"early", "late"} and get(a, "key") == b"content"


def test_other_disks_take_over_and_a_stop_flushes(folder):
    def spoil(drive):
        shutil.rmtree(drive.path / FOLDER)
        (drive.path / FOLDER).touch()

    (a,) = start(folder, [4])
    pin(a, "first")
    spoil(await_copies(a)[0])
    pin(a, "second")
    await_copies(a)
    pin(a, "last")
    stop(a)
    assert len([*map(spoil, holders(a))]) == 3
    a.start()
    await_problem(a, "cannot copy its metadata")
    actions = [it.action for it in a.ask("status").advice if "cannot copy its metadata" in it.reason]
    assert actions == ["inspect", "add-space"]


def test_member_rejoins_and_catches_up(folder):
    a, b, _ = cluster = with_bucket(folder, [2, 0, 0], cluster__replicas="3")
    a.options["cluster.seeds"] = ""
    pin(a, "early")
    restart(a)
    pin(b, "late")
    put(a, "key")
    a.crash()
    a.system.wipe()
    assert "p2pfs-node accept" not in a.node_command("restore", "-c", "FILE").out
    a.start()
    await_healthy(*cluster, voters=3)
    assert len(a.ask("peers")) == 3 and pins(a) == {"early", "late"} and get(a, "key") == b"content"


def damage_ledger(folder, disks, *files):
    """Return a node that has started with a damaged row in these files."""
    (a,) = with_bucket(folder, [disks], objects=5)
    await_copies(a)
    stop(a)
    for path in (a.system.path / it for it in files):
        path.write_bytes(path.read_bytes().replace(b"key3", b"kez3"))
    a.start()
    gevent.sleep(30)
    return a


def intact_copies(machine):
    return [it for bay in machine.bays for it in Path(bay).glob(f"{FOLDER}/ledger.*") if b"key3" in it.read_bytes()]


@pytest.mark.parametrize("is_verified_at_start", [True, False])
def test_the_last_complete_ledger_is_kept_until_its_loss_is_accepted(folder, is_verified_at_start):
    ledger_recovery.SMALL_BYTES *= is_verified_at_start
    restart(a := damage_ledger(folder, 2, "ledger.jsonl", "ledger.sqlite"))
    gevent.sleep(30)
    assert a.s3("GET", "/bkt/key3").status == 503
    a.cli("s3", "import", kept := min(a.drives[-1].path.glob(f"{FOLDER}/ledger.jsonl.*")))
    a.cli("ledger", "accept-loss")
    await_healthy(a)
    assert has_objects(a, 5)
    until(lambda: not kept.exists(), "it is no longer kept")


def test_a_damaged_journal_does_not_replace_its_copies(folder):
    put(a := damage_ledger(folder, 2, "ledger.jsonl"), "later", b"later")
    await_copies(a)
    assert len(intact_copies(a)) == 2


def test_the_last_complete_ledger_stays_when_another_disk_takes_over(folder):
    kept = intact_copies(a := damage_ledger(folder, 4, "ledger.jsonl", "ledger.sqlite"))
    a.cli("disk", "drain", kept[0].parents[1])
    gevent.sleep(20)
    assert intact_copies(a) == kept
    a.cli("ledger", "accept-loss")
    until(lambda: not kept[0].parent.exists(), "its copy is removed")


def test_a_disk_that_takes_over_does_not_count_a_damaged_journal_as_complete(folder):
    ledger_recovery.SMALL_BYTES = 0
    kept = intact_copies(a := damage_ledger(folder, 4, "ledger.jsonl"))
    a.cli("disk", "drain", kept[0].parents[1])
    gevent.sleep(20)
    assert b"kez3" in (a.system.path / "ledger.jsonl").read_bytes() and intact_copies(a) == kept


def test_damage_while_the_node_runs_does_not_replace_the_copies(folder):
    (a,) = with_bucket(folder, [2], objects=5)
    await_copies(a)
    (path := a.system.path / "ledger.jsonl").write_bytes(path.read_bytes().replace(b"key3", b"kez3"))
    put(a, "later", b"later")
    gevent.sleep(30)
    assert len(intact_copies(a)) == 2
