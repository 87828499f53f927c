"""`p2pfs-node accept` gives up only what was confirmed, and only while nothing else could bring it back."""

import io
import sys

import gevent
import pytest

from devtools.harness.all_verbs import send_raw
from devtools.sim.cluster import until
from p2pfs import errors
from tests.sim.nodes.buckets import get, put, with_bucket
from tests.sim.nodes.clusters import (
    await_healthy,
    await_problem,
    boot,
    collect,
    pin,
    pins,
    restart,
    start,
    stop,
    verdict,
)

REFUSED = errors.Refused.exit_code


def accept(machine, *words, code=0):
    return machine.node_command("accept", f"--node={machine.control}", *words, code=code)


def lose_data_dir(machine):
    pin(machine, "file")
    put(machine, "key")
    stop(machine)
    machine.system.wipe()


def restored(folder, is_by_config):
    (a,) = with_bucket(folder, [3])
    lose_data_dir(a)
    words = ["-c", "FILE"] if is_by_config else [f"--data={a.system.path}", *a.bays]
    assert f"p2pfs-node accept --node={a.control}" in a.node_command("restore", *words).out
    return a


@pytest.mark.parametrize("is_by_config", [True, False])
def test_one_command_makes_a_restored_machine_healthy(folder, is_by_config):
    a = restored(folder, is_by_config)
    a.start()
    for typed in ("", "\n", "no\n"):
        sys.stdin = io.StringIO(typed)
        done = accept(a, code=REFUSED)
        assert "is given up" in done.out and ("buckets are closed" in done.out) == is_by_config
    assert "trusts its clock" in accept(a, "--clock", "--yes").out
    await_problem(a, "run `p2pfs-node accept`")
    assert collect(a)

    sys.stdin = io.StringIO("y\n")
    assert "Accepted" in accept(a).out
    await_healthy(a)
    assert pins(a) == {"file"} and get(a, "key") == b"content" and not collect(a)
    restart(a)
    assert "nothing was changed" in accept(a).out


def test_it_refuses_while_a_disk_is_absent(folder):
    a = restored(folder, True)
    bay, drive = next(iter(a.bays.items()))
    a.pull(drive)
    a.start()
    assert f"disk replace {bay} NEW" in accept(a, "--yes", code=REFUSED).err
    with a.client() as client, pytest.raises(errors.Refused, match="may have newer metadata"):
        send_raw(client, "ACCEPT", body={"kinds": ["catalog", "ledger"]})
    assert verdict(a) == "at-risk" and a.s3("GET", "/bkt/key").status == 503
    a.insert(drive)
    until(lambda: accept(a, "--yes", code=None).code == 0, "the disk is back")
    await_healthy(a)


def test_it_refuses_while_a_member_is_down(folder):
    a, b = with_bucket(folder, [2, 0])
    lose_data_dir(a)
    b.crash()
    a.node_command("restore", "-c", "FILE")
    a.start()
    until(lambda: a.ask("status").members.get("dead"), "b is dead")
    assert "b is down" in accept(a, "--yes", code=REFUSED).err


def test_it_refuses_before_it_has_noticed_that_a_member_is_down(folder):
    a, b = start(folder, [2, 0])
    pin(a, "old")
    stop(a)
    a.system.wipe()
    b.crash()
    a.node_command("restore", "-c", "FILE")
    a.start()
    assert "b is down" in accept(a, "--yes", code=REFUSED).err


def test_it_refuses_while_the_disks_of_another_member_are_absent(folder):
    a, b = with_bucket(folder, [2, 2])
    lose_data_dir(a)
    stop(b)
    b.system.wipe()
    for machine in (a, b):
        machine.node_command("restore", "-c", "FILE")
    for drive in b.bays.values():
        b.pull(drive)
    boot(a, b)
    gevent.sleep(30)
    assert "of b cannot be read" in accept(a, "--yes", code=REFUSED).err


def test_it_refuses_once_a_disk_with_newer_metadata_is_back(folder):
    (a,) = with_bucket(folder, [3])
    stop(a)
    *older, newest = a.bays.values()
    put_back = [it.back_up() for it in older]
    a.start()
    lose_data_dir(a)
    for it in put_back:
        it()
    a.pull(newest)
    a.node_command("restore", f"--data={a.system.path}", *list(a.bays)[:2])
    a.start()
    a.insert(newest)
    gevent.sleep(60)
    assert "has newer metadata than this node" in accept(a, "--yes", code=REFUSED).err
