"""Nothing works after its end was acknowledged."""

import contextlib
import random
import time
from http.client import HTTPException

import gevent
import pytest

from devtools.harness.mirror import NAME
from devtools.sim.cluster import until
from devtools.sim.safeguards import Safeguard
from p2pfs import errors
from p2pfs.access import revoker
from p2pfs.ledger.raft_node import RaftNode
from p2pfs.mirror.copy_reader import as_of_text
from p2pfs.shares.dead_links import LINKS
from tests.sim.nodes.access import BY_CID, KINDS, NotAcknowledged, http, log_in, removed_key, three_nodes
from tests.sim.nodes.buckets import by_role, put
from tests.sim.nodes.clusters import await_healthy, boot, stop, store
from tests.sim.nodes.mirrors import Site

FAILURES = (errors.P2pfsError, NotAcknowledged, OSError, HTTPException, RuntimeError)
EVERYWHERE = ["a", "b", "c"]


class Story:
    """Grants and ends access under faults that a seed chooses."""

    def __init__(self, folder, seed):
        self.cluster, self.folder, self.rng = three_nodes(folder), folder, random.Random(seed)
        self.ended, self.exports, self.backups = [], [], []

    def run(self, rounds=1):
        control = removed_key(self.cluster[0])
        for kind in [it for _ in range(rounds) for it in self.rng.sample(list(KINDS), len(KINDS))]:
            access = KINDS[kind](self.rng.choice(self.cluster.machines))
            self.rng.choice((self.export, self.export, self.back_up))()
            until(lambda access=access: access.works_at(self.cluster) == EVERYWHERE, f"{kind} works")  # and is cached
            with self.rng.choice((self.calm, self.cut_off, self.cut_off, self.hung, self.down))():
                for machine in self.rng.sample(self.cluster.machines, 3):
                    with contextlib.suppress(*FAILURES):
                        access.end(machine)
                        self.ended.append((kind, access))
                        self.check(self.ended[-1:])
                        break
            self.heal()
            with contextlib.suppress(*FAILURES):
                access.tempt(self.rng.choice(self.cluster.machines))
            self.rng.choice((self.import_, self.import_, self.restore, self.restart))()
            self.check(self.ended[-2:])
        self.check(self.ended)
        assert control.works_at(self.cluster) == EVERYWHERE and len(self.ended) > len(KINDS) // 2

    def check(self, ended):
        for kind, access in ended:
            assert not (places := access.works_at(self.cluster.running)), f"{kind} {access.name} works at {places}"

    def heal(self):
        def is_back(machine):
            return machine.ask("access_keys") and all(it.state == "alive" for it in machine.ask("peers"))

        until(lambda: all(map(is_back, self.cluster)), "all have the ledger and see each other")

    def calm(self):
        return contextlib.nullcontext()

    def cut_off(self):
        return self.cluster.partition([self.rng.choice(self.cluster.machines)])

    @contextlib.contextmanager
    def hung(self):
        """Its gateways run on. It wakes up by itself, since whoever asks it waits."""
        (machine := self.rng.choice(self.cluster.machines)).pause()
        waking = gevent.spawn_later(25, machine.resume)
        yield
        waking.join()

    @contextlib.contextmanager
    def down(self):
        (machine := self.rng.choice(self.cluster.machines)).crash()
        yield
        with self.cluster.partition([machine]):  # it has missed the end, and cannot ask
            machine.start()
            self.check(self.ended[-1:])

    def export(self):
        self.exports.append(self.folder / f"export-{len(self.exports)}")
        self.rng.choice(self.cluster.machines).ask("export_buckets", self.exports[-1], content=False)

    def import_(self):
        for path in self.exports[-1:]:
            self.rng.choice(self.cluster.machines).ask("import_buckets", path)

    def back_up(self):
        stop(machine := self.rng.choice(self.cluster.machines))
        self.backups.append((machine, machine.system.back_up()))
        machine.start()
        self.heal()

    def restore(self):
        for machine, put_back in self.backups[-1:]:
            self.cluster.await_voters()
            machine.crash()
            put_back()
            with self.cluster.partition([machine]):
                machine.start()
                self.check(self.ended[-1:])
            self.heal()
            await_healthy(*self.cluster, voters=3, seconds=300)

    def restart(self):
        for machine in self.cluster:
            machine.crash()
        boot(*self.cluster)
        self.heal()


@pytest.mark.parametrize("seed", range(2))
def test_nothing_works_after_its_end(folder, seed):
    Story(folder, seed).run()


SAFEGUARDS = {
    "recall": ("access.revoker", "        self._outdate_caches()\n", ""),
    "expiry": ("access.revoker", "(left_s := expiry_s - since_boot_s()) > 0", "left_s := 0"),
    "doubt": ("gateway.common.token_auth", "principal.doubt and not is_for_status", "False"),
    "logout": ("access.revoker", "self._has_row(logout_key(cookie, expires))", "False"),
    "links": ("shares.dead_links", "if not self._index:", "if True:"),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", SAFEGUARDS)
def test_the_story_fails_without_a_safeguard(folder, name):
    module, old, new = SAFEGUARDS[name]
    Safeguard(name, module, {old: new}, "").remove()
    with pytest.raises(AssertionError, match="works at"):
        Story(folder, 0).run(rounds=4)


def test_ends_are_quick_while_all_answer(folder):
    cluster = three_nodes(folder)
    for number, (kind, grant) in enumerate(KINDS.items()):
        access = grant(cluster[0])
        assert access.works_at(cluster) == EVERYWHERE, kind
        start = time.monotonic()
        access.end(cluster[number % 3])
        assert time.monotonic() - start < 1, kind
        assert not access.works_at(cluster), kind
        access.tempt(cluster[1])
        assert not access.works_at(cluster), kind


def test_the_gateway_that_is_cut_off_stops_before_the_end_is_acknowledged(folder):
    cluster = three_nodes(folder)
    for kind in ("removed_key", "narrowed_key", "bucket_policy", "token", "login_by_token", "login_by_key"):
        access, (first, _, last) = KINDS[kind](cluster[0]), by_role(cluster)
        until(lambda access=access: access.works_at(cluster) == EVERYWHERE, f"{kind} works")
        with cluster.partition([last]):
            access.end(first)
            assert not access.works_at(cluster), kind
        await_healthy(*cluster)


def test_a_minority_shows_its_status_and_accepts_its_own_new_tokens(folder):
    a, _, c = cluster = three_nodes(folder)
    old = a.ask("token", role="admin", expires_s=3600)
    cookie = log_in(a, token=old.token)
    with cluster.partition([c]):
        gevent.sleep(20)
        for path in ("/", "/metrics", "/api/v1/status", "/healthz"):
            assert http(c, "GET", path, Cookie=cookie).status == 200
        assert http(c, "GET", BY_CID, Cookie=cookie).status == 503
        assert http(c, "POST", "/api/v1/invitations", b"{}", Cookie=cookie).status == 503
        refused = http(c, "POST", "/logout", Cookie=cookie)
        assert refused.status == 503 and "Set-Cookie" not in refused.headers
        with pytest.raises(errors.Unready, match="works on a, b until"):
            c.ask("revoke", old.id)
        new = log_in(c, token=c.ask("token", role="read", expires_s=3600).token)
        assert http(c, "GET", BY_CID, Cookie=new).status == 200


def test_a_token_made_in_one_outage_has_no_privilege_in_the_next(folder):
    a, _, c = cluster = three_nodes(folder)
    with cluster.partition([c]):
        gevent.sleep(20)
        access = KINDS["token"](c)
        assert access.works_at([c])
    await_healthy(*cluster)
    with cluster.partition([c]):
        gevent.sleep(20)
        access.end(a)
        assert not access.works_at(cluster)


def test_a_logout_leaves_the_token_and_its_other_logins(folder):
    (a,) = three_nodes(folder, 1)
    token = a.ask("token", role="admin", expires_s=3600).token
    one, other = log_in(a, token=token), log_in(a, token=token)
    copied = log_in(a, token=one.partition("=")[2])
    assert http(a, "POST", "/logout", Cookie=one).status == 303
    assert [http(a, "GET", "/pins/file", Cookie=it).status for it in (one, copied, other)] == [401, 401, 200]
    assert http(a, "GET", "/pins/file", Authorization=f"Bearer {token}").status == 200


@pytest.mark.parametrize("kind", ["removed_key", "narrowed_key"])
def test_no_import_brings_a_key_back(folder, kind):
    cluster = three_nodes(folder, 1)
    access = KINDS[kind](a := cluster[0])
    a.ask("export_buckets", folder / "before")
    access.end(a)
    a.ask("export_buckets", folder / "after")
    assert "removed or changed since" in "".join(a.cli("s3", "import", "--force", folder / "before")[1:])
    assert not access.works_at(cluster)
    for order in (("before", "after"), ("after", "before")):  # each time into a machine that has lost everything
        stop(a)
        a.system.wipe()
        del a.options["node.id"]
        a.start()
        for name in order:
            a.ask("import_buckets", folder / name)
        assert not access.works_at(cluster) and a.s3("GET", "/bkt/key0").status == 200


def test_the_promotion_of_an_earlier_state_brings_no_key_back(folder):
    source, mirror = Site(folder, "source"), Site(folder, "mirror")
    source.do("PUT", "/docs")
    ended = [KINDS[kind](source.node) for kind in ("removed_key", "narrowed_key")]
    mirror.follow(source)
    mirror.sync()
    gevent.sleep(1)
    then = time.time()
    gevent.sleep(1)
    for access in ended:
        access.end(source.node)
    mirror.sync()
    (secret := folder / "secret").write_text(source.node.options["cluster.secret"])
    secret.chmod(0o600)
    mirror.node.cli("mirror", "promote", f"--as-of={as_of_text(int(then * 1000))}", f"--secret-file={secret}", NAME)
    assert {it.access_key for it in mirror.client.access_keys()} == {"source", "mirror"}


def test_a_key_stays_revoked_when_most_ledgers_are_restored(folder):
    a, b, c = cluster = three_nodes(folder)
    access = removed_key(a)
    gevent.sleep(2)
    stop(*cluster)
    files = {it: it.read_bytes() for machine in cluster for it in machine.system.path.glob("ledger.*")}
    boot(*cluster)
    until(lambda: access.end(b), "the key is removed")
    stop(*cluster)
    for path, data in files.items():
        path.write_bytes(data)
    boot(*cluster)
    assert access.name not in [it.access_key for it in until(lambda: c.ask("access_keys"), "there is a leader")]
    assert not access.works_at(cluster)
    a.ask("new_access_key", access_key=access.name, secret_key="another-secret-than-before")


def test_links_follow_new_versions_but_nothing_after_a_gap(folder):
    (a,) = three_nodes(folder, 1)

    def visit(link, path=""):
        response = http(a, "GET", link.path + path)
        return response.body if response.status == 200 else response.status

    def store_folder(**files):
        (source := folder / str(random.random()) / "docs").mkdir(parents=True)
        for name, text in files.items():
            (source / name).write_text(text)
        a.ask("store", source)

    put(a, "kept", b"1")
    store(a, b"1", "kept")
    store(a, b"1", "expiring", expires_s=60)
    store(a, b"1", "dir/file")
    store_folder(report="1", other="1")
    refs = ("s3://bkt/kept", "kept", "docs/other", "expiring", "docs/report", "dir/")
    *following, expiring, inner, names = (a.ask("share", it) for it in refs)
    store_folder(other="1")
    a.ask("remove", "dir/file")
    gevent.sleep(70)
    put(a, "kept", b"2")
    for name in ("kept", "expiring", "dir/file"):
        store(a, b"2", name)
    a.ask("remove", "kept", keep_last=1)
    store_folder(report="2", other="2")
    assert list(map(visit, following)) == [b"2"] * 3
    assert [visit(expiring), visit(inner), visit(names, "file")] == [404] * 3


def test_a_node_without_a_complete_ledger_ends_links_too(folder, monkeypatch):
    a, b, _ = three_nodes(folder)
    store(a, b"1", "report")
    link = a.ask("share", "report")
    until(lambda: b.engine.raft_node.summary(LINKS).get(""), "b has the link")
    with monkeypatch.context() as patch:
        is_complete = RaftNode.is_complete.fget
        patch.setattr(RaftNode, "is_complete", property(lambda it: it is not b.engine.raft_node and is_complete(it)))
        b.ask("remove", "report")
        store(b, b"2", "report")
    assert http(a, "GET", link.path).status == 404


def test_logouts_cannot_fill_the_ledger(folder, monkeypatch):
    (a,) = three_nodes(folder, 1)
    monkeypatch.setattr(revoker, "MAX_LOGOUTS", 2)
    token = a.ask("token", role="read", expires_s=3600).token
    *earlier, last = (log_in(a, token=token) for _ in range(3))
    assert [http(a, "POST", "/logout", Cookie=cookie).status for cookie in earlier] == [303, 303]
    assert b"too many logouts" in http(a, "POST", "/logout", Cookie=last).body
    monkeypatch.setattr(revoker, "KEPT_AFTER_EXPIRY_S", -86400)
    assert http(a, "POST", "/logout", Cookie=last).status == 303
