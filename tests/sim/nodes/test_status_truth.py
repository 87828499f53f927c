"""Compares what `status` and `explain` say with the block files."""

import re
from typing import NamedTuple

import gevent

from devtools.sim.cluster import MINUTE_S, pass_time, until
from tests.sim.nodes.blocks import delete
from tests.sim.nodes.clusters import LEAF_BYTES, blocks_of, kill, leaves, pass_out_after, read, start, store, survival

NONE = (0, 0)


class Counts(NamedTuple):
    """Blocks and bytes, by their replicas."""

    live: tuple[int, int]
    below: tuple[int, int] = NONE
    single: tuple[int, int] = NONE
    none: tuple[int, int] = NONE


def holders(cluster, block):
    return {it.name for it in cluster.running if block in it.system.blocks}


def count(cluster, files):
    """`files` has the replica count by CID. They must not share blocks."""
    def size(block):
        return len(next(it for it in cluster.drives if block in it.blocks).read(block))

    def amount(is_counted):
        sizes = [size(block) for block, wanted in blocks if is_counted(len(holders(cluster, block)), wanted)]
        return len(sizes), sum(sizes)

    blocks = [(block, wanted) for cid, wanted in files.items() for block in blocks_of(cluster, cid)]
    return Counts(*map(amount, [
        lambda n, wanted: True, lambda n, wanted: n < wanted, lambda n, wanted: n == 1 < wanted, lambda n, _: n == 0,
    ]))


def await_reported(cluster, counts, verdict):
    """Wait until all running nodes report this, and return the status of the last."""
    for machine in cluster.running:
        for _ in range(60):
            it = (status := machine.ask("status")).health
            reported = Counts(
                (it.live_blocks, it.live_bytes), (it.below_blocks, it.below_bytes), (it.single_blocks, it.single_bytes),
                (it.silent_blocks + it.lost_blocks, it.silent_bytes + it.lost_bytes),
            )
            if (reported, status.verdict) == (counts, verdict):
                break
            gevent.sleep(1)
        assert (reported, status.verdict) == (counts, verdict)
    return status


def explain(cluster, cid, wanted):
    """Check that every running node lists exactly the holders, and return the summary of the last."""
    found = {block: holders(cluster, block) for block in blocks_of(cluster, cid)}
    copies = [len(it) for it in found.values()]
    for machine in cluster.running:
        with machine.client() as client:
            stream = client.explain(cid)
            assert {it.cid.multihash: set(it.holders) for it in stream} == found
        end = stream.end
        assert (end.blocks, end.wanted, end.fewest) == (len(found), wanted, min(copies))
        assert (end.below_wanted, end.lost) == (sum(it < wanted for it in copies), copies.count(0))
    return end


def filled(folder, *replicas, size=12, **options):
    cluster = start(folder, [0, 0, 0], **options)
    files = {store(cluster[0], leaves(size), str(number), replicas=it).cid: it for number, it in enumerate(replicas)}
    cluster.settle()
    intact = Counts(count(cluster, files).live)
    await_reported(cluster, intact, "healthy")
    return cluster, files, intact


def test_status_follows_a_crash_and_a_restart(folder):
    cluster, files, intact = filled(folder, 2, 3)
    status = cluster[0].ask("status")
    assert (status.reasons, status.left_bytes, status.time_to_go_s, status.lost_pins) == ([], 0, 0.0, [])
    assert all(explain(cluster, *it).unreachable == [] for it in files.items())
    kill(cluster, cluster[2])
    damaged = count(cluster, files)
    assert 0 < damaged.single[0] < damaged.below[0]
    status = await_reported(cluster, damaged, "at-risk")
    assert status.left_bytes == damaged.below[1] and 0 < status.time_to_go_s <= 11 * MINUTE_S
    assert "dead: c" in str(status.reasons)
    assert all(explain(cluster, *it).unreachable == ["c"] for it in files.items())
    cluster[2].start()
    assert await_reported(cluster, intact, "healthy").left_bytes == 0


def test_degraded_when_copies_are_missing_and_none_is_the_last_one(folder):
    cluster, files, intact = filled(folder, 3)
    cluster[2].crash()
    damaged = count(cluster, files)
    assert damaged.single == NONE and await_reported(cluster, damaged, "degraded").left_bytes == damaged.below[1]
    cluster[1].crash()
    await_reported(cluster, count(cluster, files), "at-risk")
    cluster[1].start()
    cluster[2].start()
    await_reported(cluster, intact, "healthy")


def test_lost_names_the_pin_and_the_bytes_until_it_is_stored_again(folder):
    cluster, files, intact = filled(folder, 2, 2, size=4)
    hurt, whole = files
    content, victim, lost = read(cluster[0], hurt), blocks_of(cluster, hurt)[1], (1, LEAF_BYTES)
    delete(cluster.drives, lambda block, _: block == victim)
    assert sorted(it.ask("audit", wait=True).missing_blocks for it in cluster) == [0, 1, 1]
    await_reported(cluster, Counts(intact.live, lost, NONE, lost), "lost")
    for status in (it.ask("status") for it in cluster):
        assert (status.health.lost_blocks, status.health.silent_blocks, status.time_to_go_s) == (1, 0, None)
        assert status.lost_pins == [(hurt, "0", *lost)]
    assert (explain(cluster, hurt, 2).lost, explain(cluster, whole, 2).lost) == (1, 0)
    assert store(cluster[2], content, "0").new_blocks == 1
    assert await_reported(cluster, intact, "healthy").lost_pins == []


def test_shared_blocks_count_once_with_the_highest_replica_count(folder):
    cluster, (cid,), intact = filled(folder, 2, size=4)
    store(cluster[1], content := read(cluster[0], cid), "0")
    store(cluster[2], content, "another")
    cluster.settle()
    await_reported(cluster, intact, "healthy")
    store(cluster[1], content, "more", replicas=3)
    cluster.settle()
    await_reported(cluster, intact, "healthy")
    assert explain(cluster, cid, 3).below_wanted == 0


def test_blocks_on_a_stopped_node_are_unreachable_not_lost(folder):
    cluster, files, intact = filled(folder, 1)
    cluster[2].stop()
    status = await_reported(cluster, damaged := count(cluster, files), "at-risk")
    assert (status.health.silent_blocks, status.health.silent_bytes) == damaged.none != NONE
    assert (status.health.lost_blocks, status.lost_pins, status.time_to_go_s) == (0, [], None)
    assert "bring back c" in str(status.reasons) and re.search(r"\bc\b", explain(cluster, *files, 1).advice)
    cluster[2].start()
    await_reported(cluster, intact, "healthy")


def test_repair_estimates_fall_to_zero(folder):
    def is_repaired():
        status = cluster[1].ask("status")
        assert status.left_bytes <= damaged.below[1] + 3 * LEAF_BYTES, "some blocks may be in flight"
        if status.left_bytes and status.time_to_go_s is not None:
            seen.append((status.left_bytes, status.time_to_go_s))
        return seen and not status.left_bytes

    (cluster, files, intact), seen = filled(folder, 2, size=24, repair__rate="128KiB"), []
    kill(cluster, cluster[2])
    damaged = count(cluster, files)
    pass_time(10 * MINUTE_S)
    until(is_repaired, "no bytes are left to copy")
    assert seen[-1][0] < seen[0][0] and seen[-1][1] < max(it for _, it in seen)
    assert count(cluster, files) == intact
    await_reported(cluster, intact, "degraded")
    cluster[0].ask("forget", "c")
    assert await_reported(cluster, intact, "healthy").time_to_go_s == 0.0


def test_status_states_no_survival_that_the_branches_lack(folder):
    _, b = cluster = start(folder, [4, 2], cluster__parity="2+2")
    cids = [store(cluster[0], leaves(2), f"file{number}").cid for number in range(12)]
    cluster.settle()
    cluster.remove_drive(b, next(iter(b.bays.values())))
    gevent.sleep(50)
    assert min(survival(cluster, it).disks for it in cids) == 1
    for command in (["status", "--verbose"], ["df"]):
        out = cluster[0].cli(*command, code=None).out
        assert "it survives the loss of any 1 disk" in out and "any 2 disks" not in out


def test_status_counts_the_branches_that_were_repaired_after_a_member_died(folder):
    a, b = cluster = start(folder, [4, 4], cluster__parity="2+2")
    cids = [store(a, leaves(2), f"file{number}").cid for number in range(4)]
    cluster.settle()
    kill(cluster, b)
    for drive in b.drives:
        cluster.drives.remove(drive)
    pass_out_after()
    gevent.sleep(60)
    assert a.ask("status").stripes.survival.disks == min(survival(cluster, it).disks for it in cids)
