"""A command whose work stands still says what it waits for, also without a terminal."""

from p2pfs import errors
from tests.sim.nodes.buckets import SSE, put, with_bucket
from tests.sim.nodes.clusters import leaves, start, stop, store


def test_before_a_restored_state_is_accepted(folder):
    (a,) = with_bucket(folder, [3])
    put(a, "key", headers=SSE)
    stop(a)
    a.system.wipe()
    a.node_command("restore", "-c", "FILE")
    a.start()
    argv = "s3", "kms", "rotate", "--wait", "default"
    said = a.cli("--timeout=60s", *argv, code=errors.DeadlinePassed.exit_code).err
    assert said.count("waiting, while the catalog of a was damaged or restored") == 1
    assert "waiting" not in a.cli("--quiet", "--timeout=60s", *argv, code=errors.DeadlinePassed.exit_code).err


def test_a_drain_names_the_node_that_it_waits_for(folder):
    a, _, c = start(folder, [0, 0, 0])
    store(a, leaves(12))
    c.pause()
    said = a.cli("--timeout=60s", "drain", "--wait", code=errors.DeadlinePassed.exit_code).err
    assert "waiting for" in said and "c" in said.partition("waiting for")[2].split()
