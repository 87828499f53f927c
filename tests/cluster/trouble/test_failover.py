"""A remote client whose node fails. It reaches that node through a relay, and learns of the others from it."""

import contextlib
import io
import os
import random
import signal
from pathlib import Path

import pytest

from devtools.harness.cluster import CLI, Cluster, free_port, frozen, run, wait_until
from devtools.harness.relay import Relay
from p2pfs import Client, errors
from p2pfs.client.rpc import failure_detection
from p2pfs.net.client_connection import Connection
from p2pfs.net.framed_socket import Stream
from tests.cluster.mount.mounts import mounted

MIB = 1 << 20


def grant(cluster: Cluster) -> Path:
    cluster[0].cli("grant", "--role=admin", "--expires=1h", f"--output={cluster.folder / 'tls'}", "laptop")
    return cluster.folder / "tls"


@pytest.fixture(scope="module")
def tls_dir(cluster):
    return grant(cluster)


@pytest.fixture(scope="module")
def local(cluster):
    with Client(cluster[1].control) as client:
        client.create_bucket("versioned", object_lock=True)
        yield client


@pytest.fixture
def relay(cluster, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    with Relay(cluster[0].address) as relay:
        yield relay


@pytest.fixture
def remote(relay, tls_dir, monkeypatch):
    with Client(relay.address, tls_dir=tls_dir) as client:
        client.peers()
        monkeypatch.setattr(failure_detection, "SILENCE_S", 0.1)
        yield client


@pytest.fixture
def fail_at(monkeypatch):
    """Call `fault` before the client first sends this verb or record."""
    def arrange(word: bytes, fault) -> None:
        pending = [fault]

        def check(data: bytes) -> None:
            if word in data and pending:
                monkeypatch.setattr(failure_detection, "HEAD_START_S", 0.5)
                pending.pop()()

        send, send_records = Connection._send, Connection.send_records
        monkeypatch.setattr(Connection, "_send", lambda *it: check(it[1].name.encode()) or send(*it))
        monkeypatch.setattr(Connection, "send_records", lambda *it: check(it[1]) or send_records(*it))

    return arrange


def test_a_read_goes_on_with_the_version_that_it_began_with(remote, local, relay, big_file):
    local.store(big_file, name="changing")
    relay.cut_after_bytes = 3 * MIB
    parts = remote.read("changing", 5)
    first = next(parts)
    local.store(io.BytesIO(bytes(13 * MIB)), name="changing")
    assert first + b"".join(parts) == big_file.read_bytes()[5:]
    assert remote.address != relay.address


@pytest.mark.parametrize("as_objects", [False, True])
def test_an_upload_sends_only_the_rest(remote, local, relay, tmp_path, monkeypatch, as_objects):
    (folder := tmp_path / "folder").mkdir()
    (folder / "file").write_bytes(data := random.Random().randbytes(48 * MIB))
    relay.cut_after_bytes, resent, real = 40 * MIB, [], Stream.send

    def send(self, *pieces, **more):
        resent.append(sum(map(len, pieces)) * (remote.address != relay.address))
        real(self, *pieces, **more)

    monkeypatch.setattr(Stream, "send", send)
    remote.store_objects(folder, "s3://versioned/rest/") if as_objects else remote.store(folder, name="rest")
    assert b"".join(local.read("s3://versioned/rest/file" if as_objects else "rest/file")) == data
    assert 7 * MIB < sum(resent) < 40 * MIB


@pytest.mark.parametrize("verb", [b"LINKOBJECT", b"PUTOBJECTS"])
def test_an_object_whose_answer_is_lost_has_one_version(remote, local, relay, tmp_path, fail_at, verb):
    (folder := tmp_path / "folder").mkdir()
    (folder / "file").write_bytes(os.urandom(100_000 if verb == b"LINKOBJECT" else 100))
    fail_at(verb, lambda: setattr(relay, "is_mute", True))
    remote.store_objects(folder, prefix := f"s3://versioned/{verb.decode()}/")
    assert remote.address != relay.address
    assert len(list(local.objects(prefix, versions=True))) == 1
    remote.store_objects(folder, prefix)
    assert len(list(local.objects(prefix, versions=True))) == 2, "another store is another write"


def test_a_copy_whose_answer_is_lost_has_one_version(remote, local, relay, fail_at):
    local.store([b"small"], name="copied")
    fail_at(b"LINKOBJECTS", lambda: setattr(relay, "is_mute", True))
    remote.copy("copied", "s3://versioned/copied")
    assert remote.address != relay.address
    assert len(list(local.objects("s3://versioned/copied", versions=True))) == 1


def test_a_store_whose_answer_is_lost_is_repeated_unless_that_makes_another_version(
    remote, local, relay, tls_dir, tmp_path, fail_at
):
    (file := tmp_path / "file").write_bytes(b"first")
    fail_at(b"NOTES 0", lambda: setattr(relay, "is_mute", True))
    remote.store(file, name="once")
    assert remote.address != relay.address and len(list(local.versions("once"))) == 1
    relay.is_mute = False
    fail_at(b"NOTES 0", lambda: (setattr(relay, "is_mute", True), file.write_bytes(b"second!")))
    with Client(relay.address, tls_dir=tls_dir) as client, pytest.raises(errors.Unreachable, match="may or may not"):
        client.store(file, name="changed")


def test_the_mount_goes_on(local, relay, tls_dir, big_file, tmp_path):
    local.store(big_file, name="mounted")
    with mounted(relay.address, tmp_path / "mount", f"--tls-dir={tls_dir}"):
        relay.cut_after_bytes = 3 * MIB
        found = next((tmp_path / "mount").glob("*/mounted"))
        assert found.read_bytes() == big_file.read_bytes()
    assert "going on at" in (tmp_path / "mount.log").read_text()


def test_a_frozen_node_is_left_and_commits_nothing_late_and_a_killed_one_is_left_too(tmp_path, fail_at):
    with Cluster(tmp_path, 3, cluster__replicas="2", cluster__write_quorum="2") as cluster:
        first, tls_dir = cluster[0], grant(cluster)
        with Client(first.address, tls_dir=tls_dir) as remote, contextlib.ExitStack() as thaw:
            remote.create_bucket("plain")
            fail_at(b"LINKOBJECT", lambda: thaw.enter_context(frozen(first)))
            remote.store(io.BytesIO(b"old"), name="s3://plain/key")
            remote.store(io.BytesIO(b"new"), name="s3://plain/key")
            thaw.close()
            wait_until(lambda: requests_ended(first, "LINKOBJECT"), 60, "the node gets to the old request")
            assert b"".join(remote.read("s3://plain/key")) == b"new"
        first.signal(signal.SIGKILL)
        options = f"--node={first.address}", f"--tls-dir={tls_dir}"
        done = run(CLI, *options, "cat", "s3://plain/key")
        assert (done.returncode, done.stdout) == (0, "new") and "going on at" in done.stderr
        done = run(CLI, *options, "drain")
        assert done.returncode == errors.Unreachable.exit_code and "--node" in done.stderr


@pytest.mark.parametrize("kind", ["path", "pipe"])
def test_a_frozen_node_commits_no_pin_late(cluster, tls_dir, tmp_path, monkeypatch, fail_at, kind):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    (path := tmp_path / "file").write_bytes(b"old")
    first, name = cluster[0], f"late-{kind}"
    before = requests_ended(first, "STORE")

    class Pipe(io.BytesIO):
        def seekable(self):
            return False

    with Client(first.address, tls_dir=tls_dir) as remote, contextlib.ExitStack() as thaw:
        fail_at(b"NOTES 0", lambda: thaw.enter_context(frozen(first)))
        if kind == "path":
            remote.store(path, name=name)
        else:
            remote.timeout_s = 2
            with pytest.raises(errors.DeadlinePassed):
                remote.store(Pipe(b"old"), name=name)
            remote.timeout_s = None
        remote.store(io.BytesIO(b"new"), name=name)
        thaw.close()
        wait_until(lambda: requests_ended(first, "STORE") > before, 60, "the node gets to the old request")
        cluster.wait_alive()
        assert len(list(remote.versions(name))) == (2 if kind == "path" else 1)
        assert b"".join(remote.read(name)) == b"new"


def requests_ended(node, verb: str) -> float:
    with Client(node.control) as client:
        lines = [it for it in client.metrics().splitlines() if f'"{verb}"' in it and "seconds_count" in it]
    return sum(float(it.split()[-1]) for it in lines)


def test_a_node_that_may_have_missed_a_store_is_left_for_one_that_knows(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    with Cluster(tmp_path, 3, cluster__replicas="3", cluster__write_quorum="2") as cluster:
        (a, b, behind), tls_dir = cluster, grant(cluster)
        a.cli("store", "--name=file", "-", input="old")
        assert behind.stop() == 0
        a.cli("store", "--name=file", "-", input="new")
        assert (a.stop(), b.stop()) == (0, 0)
        for node in cluster:  # only the first two find each other again
            node.options["node.listen"] = node.address = f"127.0.0.1:{free_port()}"
        b.options["cluster.seeds"] = a.address
        for node in cluster:
            node.start()
        with Client(behind.address, tls_dir=tls_dir, failover=False) as client, pytest.raises(errors.Unavailable):
            b"".join(client.read("file"))
        with Client(f"{behind.address},{a.address}", tls_dir=tls_dir) as client:
            assert b"".join(client.read("file")) == b"new"
        offline = behind.cli("--offline", "cat", "file")
        assert offline.stdout == "old" and "the node knows the stores until" in offline.stderr
