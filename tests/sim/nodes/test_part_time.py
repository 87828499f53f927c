"""Nothing depends on a member with `always_on = no`."""

import collections
import contextlib

import gevent
import pytest

from devtools.sim.cluster import DAY_S, HOUR_S, Cluster, pass_time, until
from devtools.sim.machines import MIB
from p2pfs import errors
from p2pfs.disks.blocks import disk_store
from p2pfs.repair.audit import checkpoint, disk_diff
from p2pfs.repair.mark import live_set
from p2pfs.repair.stripes import stripe_audit, stripe_check
from tests.sim.nodes.clusters import (
    Moves,
    await_healthy,
    await_problem,
    blocks_of,
    boot,
    collect,
    kill,
    layout,
    leaves,
    pass_out_after,
    read,
    state,
    store,
    store_files,
    stored,
    survival,
    watch_log,
)

POLICIES = pytest.mark.parametrize("parity", ["off", "2+1"])


def lab(folder, servers=3, desks=2, **options):
    """Return the cluster, its servers and its part-time members."""
    cluster = Cluster(folder, **{"cluster__replicas": "2", **options})
    for number in range(servers + desks):
        cluster.add_machine(node__always_on="yes" if number < servers else "no")
    until(lambda: all(it.ask("status").members["alive"] == servers + desks for it in cluster), "the nodes have met")
    return cluster, cluster[:servers], cluster[servers:]


def store_some(machine, count=4):
    contents = [leaves(4) for _ in range(count)]
    return {store(machine, it, it[:4].hex()).cid: it for it in contents}


def copies(cluster, machines):
    names = {it.name for it in machines}
    return collections.Counter(block for name, block in layout(cluster) if name in names)


@POLICIES
def test_a_night_is_healthy_and_moves_no_stored_block(folder, parity):
    cluster, servers, desks = lab(folder, cluster__parity=parity)
    files = store_some(servers[0])
    cluster.settle()
    assert len(copies(cluster, desks)) > 2 * len(files), "they hold leaves too"
    moves, log = Moves(), watch_log(servers[0])
    kill(cluster, *desks)
    pass_time(14 * HOUR_S)
    await_healthy(*servers)
    assert "info member d is away" in log and not [it for it in log if it.startswith("warning member")]
    assert all(read(servers[1], cid) == content for cid, content in files.items())
    assert not servers[0].ask("status").left_bytes
    boot(*desks)
    cluster.settle()
    assert not moves.written and not moves.removed


@POLICIES
def test_a_store_at_night_has_full_redundancy_and_is_handed_over_in_the_morning(folder, parity):
    cluster, servers, desks = lab(folder, cluster__parity=parity)
    kill(cluster, *desks)
    files = store_some(servers[0])
    assert all(survival(cluster, cid).nodes >= 1 for cid in files)
    await_healthy(*servers)
    at_night = copies(cluster, servers).total()
    boot(*desks)
    cluster.settle()
    pass_time(HOUR_S)
    cluster.settle()
    assert copies(cluster, servers).total() < at_night and all(survival(cluster, cid).nodes >= 1 for cid in files)


def test_one_server_takes_writes_alone(folder):
    cluster, (server,), desks = lab(folder, servers=1)
    kill(cluster, *desks)
    (cid,) = store_some(server, 1)
    await_healthy(server)
    boot(*desks)
    cluster.settle()
    assert survival(cluster, cid).nodes == 1


def test_a_single_replica_is_on_a_server(folder):
    cluster, servers, desks = lab(folder)
    cid = store(desks[0], content := leaves(12), replicas=1).cid
    kill(cluster, *desks)
    assert read(servers[0], cid) == content


def test_a_stripe_has_at_most_its_parity_count_on_them(folder):
    cluster, servers, desks = lab(folder, desks=3, cluster__parity="3+1")
    files = store_some(servers[0])
    kill(cluster, *desks)
    assert all(read(servers[0], cid) == content for cid, content in files.items())


def test_they_do_not_stand_in_for_full_servers(folder):
    _, (server,), desks = lab(folder, servers=1)
    server.system.ballast_bytes = server.system.free_bytes - 3 * MIB
    with pytest.raises(errors.NoSpace, match="no always-on node took"):
        store(desks[0], leaves(24))


def test_they_take_no_stripe_that_full_servers_cannot_read_alone(folder):
    cluster, servers, desks = lab(folder, servers=2, desks=3, cluster__parity="2+1")
    for server in servers:
        server.system.ballast_bytes = server.system.free_bytes - 2 * MIB
    files = {}
    for number in range(6):
        gevent.sleep(10)
        content = leaves(4)
        with contextlib.suppress(errors.NoSpace):
            files[store(desks[0], content, str(number)).cid] = content
    kill(cluster, *desks)
    assert all(read(servers[0], cid) == content for cid, content in files.items())


def test_status_does_not_count_on_a_dead_server_while_they_are_away(folder):
    cluster, (server, lost), desks = lab(folder, servers=2, desks=4, cluster__replicas="3")
    store_some(server)
    kill(cluster, lost, *desks)
    pass_out_after()
    assert min(copies(cluster, cluster.running).values()) == 1
    assert server.ask("status").away.survives == (0, 0, 0)


@POLICIES
def test_another_loss_at_night_is_reported_and_repaired(folder, parity):
    code = {"off": {}, "2+1": {"cluster__parity": "2+2"}}[parity]
    cluster, servers, desks = lab(folder, servers=5, desks=1, cluster__replicas="3", **code)
    files = store_some(servers[0])
    cluster.settle()
    kill(cluster, *desks)
    await_healthy(*servers)
    kill(cluster, servers[-1])
    until(lambda: servers[0].ask("status").verdict == "at-risk", "the last copies are reported")
    pass_out_after()
    until(lambda: servers[0].ask("status").verdict == "degraded", "they are repaired")
    kill(cluster, servers[-2])
    assert all(read(servers[0], cid) == content for cid, content in files.items())


@pytest.mark.parametrize("loss", ["out", "forgotten", "just before"])
def test_the_copies_of_a_lost_server_do_not_wait_for_the_morning(folder, loss):
    cluster, (*servers, lost), (desk,) = lab(folder, servers=4, desks=1, cluster__replicas="3")
    blocks = [block for cid in store_some(servers[0], 10) for block in blocks_of(cluster, cid)]
    cluster.settle()
    kill(cluster, lost)
    if loss == "just before":
        servers[0].ask("forget", lost.name)
    kill(cluster, desk)
    if loss == "forgotten":
        servers[0].ask("forget", lost.name)
    pass_out_after()
    until(lambda: min(map(copies(cluster, servers).get, blocks)) == 3, "the servers have all replicas")
    assert all(state(it, desk) == "away" for it in servers)
    if loss != "out":
        await_healthy(*servers)


def test_nights_move_nothing_again_a_day_after_a_loss(folder):
    cluster, (*servers, lost), desks = lab(folder)
    store_some(servers[0])
    kill(cluster, lost)
    servers[0].ask("forget", lost.name)
    await_healthy(*servers, *desks)
    pass_time(DAY_S + HOUR_S)
    moves = Moves()
    kill(cluster, *desks)
    pass_time(14 * HOUR_S)
    await_healthy(*servers)
    assert not moves.written


@POLICIES
def test_a_server_that_joins_at_night_is_healthy_and_comes_to_rest(folder, parity):
    cluster, servers, desks = lab(folder, cluster__parity=parity)
    files = store_some(servers[0])
    cluster.settle()
    kill(cluster, *desks)
    new = cluster.add_machine()
    until(lambda: all(state(new, it) == "away" for it in desks), "it has heard of them")
    gevent.sleep(120)
    await_healthy(*servers, new)
    pass_time(2 * HOUR_S)  # the others remove what they have handed over
    gevent.sleep(60)
    moves = Moves()
    for _ in range(3):
        pass_time(HOUR_S)
    assert not moves.written and not moves.removed
    assert all(read(new, cid) == content for cid, content in files.items())


def test_after_a_holiday_the_others_take_over(folder):
    cluster, servers, (desk,) = lab(folder, desks=1)
    files = store_some(servers[0])
    kill(cluster, desk)
    pass_time(13 * DAY_S)
    await_healthy(*servers)
    pass_time(2 * DAY_S)
    await_problem(servers[0], f"dead: {desk.name}")
    blocks = [block for cid in files for block in blocks_of(cluster, cid)]
    until(lambda: min(map(copies(cluster, servers).get, blocks)) >= 2, "the servers have both replicas")


@POLICIES
def test_a_rebuild_leaves_room_for_clients(folder, parity):
    cluster = Cluster(folder, cluster__replicas="2", cluster__parity=parity)
    small, *_, lost = (cluster.add_machine(0, size) for size in (24 * MIB, *[200 * MIB] * 3))
    await_healthy(*cluster)
    while small.system.free_bytes > 12 * MIB:
        store_some(small, 1)
    cluster.settle()
    kill(cluster, lost)
    pass_out_after()
    for _ in range(4):
        pass_time(HOUR_S)
    assert not small.engine.cluster.membership.me.is_full
    assert parity != "off" or not small.ask("status").health.below_blocks, "the others stand in for it"


def test_space_returns_while_they_are_away_and_on_them_afterwards(folder):
    cluster, servers, desks = lab(folder)
    gone = set(blocks_of(cluster, store(servers[0], leaves(8)).cid))
    kill(cluster, *desks)
    servers[0].ask("remove", "file")
    held_up = collect(*servers)
    assert not held_up
    assert not gone & copies(cluster, servers).keys()
    pass_time(100 * DAY_S)
    boot(*desks)
    gevent.sleep(20)
    assert not collect(*desks) and not gone & stored(cluster)
    assert not any(list(it.ask("pins")) for it in cluster)
    await_healthy(*cluster)


def test_a_name_that_does_not_exist_is_not_found_at_night(folder):
    cluster, servers, desks = lab(folder)
    kill(cluster, *desks)
    with pytest.raises(errors.NotFound):
        read(servers[0], "nothing")


def test_a_name_that_only_the_one_server_may_know_is_not_denied_without_it(folder):
    cluster, (server,), (desk,) = lab(folder, servers=1, desks=1)
    kill(cluster, desk)
    store(server, b"at night")
    server.crash()
    desk.start()
    with pytest.raises(errors.Unavailable):
        read(desk, "file")


@pytest.mark.parametrize(("parity", "count"), [("off", 20), ("off", 80), ("2+1", 12)])
def test_an_evening_and_a_morning_examine_only_what_is_new(folder, parity, count):
    live_set.MIN_INDEXED_BLOCKS, disk_store.MAX_LISTED_BLOCKS = 1, 0
    checkpoint.BASELINE_S = stripe_audit.BASELINE_S = 1
    cluster, servers, desks = lab(folder, cluster__parity=parity)
    store_some(servers[0], count) if parity != "off" else store_files(servers[0], folder, "old", count)
    cluster.settle()
    gevent.sleep(10)
    examined, compare, check = set(), disk_diff.compare, stripe_check.StripeCheck.run
    disk_diff.compare = lambda store, live, *args, **kw: examined.update(live) or compare(store, live, *args, **kw)
    stripe_check.StripeCheck.run = lambda self, topology, views: (
        examined.update(it.stripe.blocks[0] for it in views) or check(self, topology, views)
    )
    old = stored(cluster)
    kill(cluster, *desks)
    store_some(servers[0], 1)
    gevent.sleep(60)
    boot(*desks)
    cluster.settle()
    assert examined and len(examined & old) <= 4, "the shards of the new blocks may have an old one"


def test_df_says_how_much_of_their_space_can_be_used(folder):
    cluster = Cluster(folder, cluster__replicas="2")
    server = cluster.add_machine(0, 50 * MIB)
    for _ in range(2):
        cluster.add_machine(0, 400 * MIB, node__always_on="no")
    until(lambda: server.ask("status").members["alive"] == 3, "the nodes have met")
    room = server.ask("room")
    assert room.part_time.free > 700 * MIB and 30 * MIB < room.fits == room.part_time.usable <= 50 * MIB
    assert "part-time members count as one zone" in server.cli("df").out
