"""One wrong clock never causes a deletion."""

import contextlib
import time

from devtools.sim.cluster import DAY_S, HOUR_S, until
from p2pfs import errors
from tests.sim.nodes.clusters import await_problem, leaves, read, start, store, verdict

LIFECYCLE = (
    b"<LifecycleConfiguration><Rule><Status>Enabled</Status><Filter><Prefix></Prefix></Filter>"
    b"<Expiration><Days>30</Days></Expiration></Rule></LifecycleConfiguration>"
)
DEFAULT_LOCK = (
    b"<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled><Rule><DefaultRetention>"
    b"<Mode>COMPLIANCE</Mode><Days>30</Days></DefaultRetention></Rule></ObjectLockConfiguration>"
)


class ExpiringData:
    """An object, a locked version, a multipart upload and a pin, all of which expire within 31 days."""

    def __init__(self, machine, name):
        self.name, self.path, self.locked = name, f"/expiring/{name}", f"/locked/{name}"
        assert machine.s3("PUT", self.path, b"x").status == 200
        self.version = {"versionId": machine.s3("PUT", self.locked, b"y").headers["x-amz-version-id"]}
        (self.upload,) = machine.s3("POST", self.path, query={"uploads": ""}).texts("UploadId")
        store(machine, name.encode(), name, expires_s=30 * DAY_S)

    def unlock(self, machine):
        return machine.s3("DELETE", self.locked, query=self.version).outcome

    def assert_kept(self, machine):
        shortened = machine.s3("PUT", self.locked, b"<Retention/>", {"retention": "", **self.version})
        assert self.unlock(machine) == shortened.outcome == (403, "AccessDenied")
        with contextlib.suppress(errors.P2pfsError):
            machine.ask("remove", self.name, older_than_s=30 * DAY_S)
        assert self.presence(machine) == [True] * 3

    def presence(self, machine):
        found = [machine.s3("GET", self.path, query=it).status == 200 for it in ({}, {"uploadId": self.upload})]
        try:
            return [*found, read(machine, self.name) == self.name.encode()]
        except errors.NotFound:
            return [*found, False]


def with_buckets(folder, size):
    cluster = start(folder, [0] * size, cluster__replicas=str(size), cluster__write_quorum="1")
    cluster.create_bucket("expiring")
    cluster[0].ask("create_bucket", "locked", object_lock=True)
    assert cluster[0].s3("PUT", "/expiring", LIFECYCLE, {"lifecycle": ""}).status == 200
    assert cluster[0].s3("PUT", "/locked", DEFAULT_LOCK, {"object-lock": ""}).status == 200
    return cluster


def correct(machine):
    machine.host.skew_s = 0.0
    until(lambda: verdict(machine) == "healthy", f"{machine} is healthy")


def test_each_of_three_clocks_jumps_in_turn_and_then_all_agree(folder):
    a, _, c = cluster = with_buckets(folder, 3)
    written = [ExpiringData(it, it.name) for it in cluster]
    for wrong in cluster:  # this includes the leader
        wrong.host.skew_s = 40 * DAY_S
        written[0].assert_kept(wrong)
        for machine in cluster:
            await_problem(machine, f"the clock of {wrong} is 40 d ahead of the majority")
        written[0].assert_kept(wrong)
        correct(wrong)
    c.host.skew_s = -40 * DAY_S
    await_problem(c, "the clock of c is 40 d behind the majority")
    written.append(behind := ExpiringData(c, "behind"))
    for machine in cluster:
        machine.host.skew_s = 29 * DAY_S
    until(lambda: verdict(a) == "healthy" and not behind.presence(a)[1], "uploads expire after a week")
    assert behind.presence(a) == [True, False, True] and behind.unlock(a)[0] == 403
    for machine in cluster:
        machine.host.skew_s = 32 * DAY_S
    for data in written:
        until(lambda data=data: not any(data.presence(a)), f"{data.name} expires")
        assert data.unlock(a)[0] == 204


def test_two_nodes_that_disagree_delete_nothing(folder):
    cluster = with_buckets(folder, 2)
    data = ExpiringData(cluster[0], "data")
    for wrong in cluster:
        wrong.host.skew_s = 40 * DAY_S
        await_problem(wrong, "no majority agrees on the time")
        for machine in cluster:
            data.assert_kept(machine)
        correct(wrong)


def test_a_node_that_starts_with_a_wrong_clock_stamps_with_the_time_of_the_others(folder):
    a, _, c = with_buckets(folder, 3)
    before = time.strftime("%Y-%m-%dT%H:%M", time.gmtime(time.time() - 60))
    c.stop()
    c.host.skew_s = -DAY_S / 2
    c.start()
    until(lambda: c.s3("PUT", "/expiring/late", b"x").status == 200, "it serves")
    assert a.s3("GET", "/expiring").texts("LastModified")[0] >= before
    await_problem(a, "the clock of c is 12 h behind the majority")


def test_a_lone_node_distrusts_a_jump_while_it_runs_and_across_a_restart(folder):
    (lone,) = with_buckets(folder, 1)
    data = ExpiringData(lone, "data")
    lone.host.skew_s = 40 * DAY_S
    data.assert_kept(lone)
    await_problem(lone, "40 d ahead of the last time it trusted")
    lone.stop()
    lone.start()
    await_problem(lone, "40 d ahead of the last time it trusted")
    data.assert_kept(lone)
    assert "the last time it trusted" in lone.ask("gc").held_up
    lone.stop()
    (lone.system.path / "clock").write_text("damaged")
    lone.start()
    data.assert_kept(lone)
    correct(lone)


def test_a_clock_that_is_an_hour_off_is_named_and_the_newest_pin_still_wins(folder):
    a, _, c = cluster = start(folder, [0, 0, 0])
    c.stop()
    c.host.skew_s = HOUR_S
    c.start()
    first = store(c, leaves(1)).cid
    until(lambda: a.ask("stat", "file").cid == first, "the pin of the future has arrived")
    second = store(a, leaves(1)).cid
    until(lambda: all(it.ask("stat", "file").cid == second for it in cluster), "the later one wins")
    await_problem(a, "the clock of c is 1 h ahead of the majority; set up NTP")


def test_the_date_is_accepted_only_by_name(folder):
    def accept(*words):
        return a.node_command("accept", f"--node={a.control}", *words).out

    (a,) = with_buckets(folder, 1)
    data = ExpiringData(a, "data")
    a.stop()
    a.host.skew_s = 42 * DAY_S
    a.start()
    await_problem(a, "`p2pfs-node accept --clock`")
    assert "accept --clock" in accept("--yes")
    data.assert_kept(a)
    assert "42 d ahead" in accept("--clock", "--yes")
    until(lambda: verdict(a) == "healthy", "it is healthy")
    assert data.unlock(a)[0] == 204
    a.crash()
    a.start()
    assert "trusts its clock" in accept("--clock")
    a.host.skew_s *= 2
    await_problem(a, "42 d ahead of the last time it trusted")
