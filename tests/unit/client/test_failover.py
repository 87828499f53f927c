"""A client of two scripted nodes, the first of which fails."""

import contextlib
import datetime
import gc
import gzip
import io
import os
import threading
from pathlib import Path

import pytest

from p2pfs import Client, errors
from p2pfs.admin.status_verbs import Peer
from p2pfs.client.rpc import failure_detection
from p2pfs.client.rpc.known_nodes import KnownNodes
from p2pfs.client.rpc.resumption import resumption
from p2pfs.client.rpc.routes import ROUTES
from p2pfs.formats.json_records import encode
from p2pfs.ledger.storage import ledger_dump
from p2pfs.net import certificates, tls
from p2pfs.pins.verbs import EXPORT, ByRef
from p2pfs.protocol import wire
from tests.unit.client.fake_node import WAIT_S, ClientClosed, FakeNode

DATA = bytes(range(256)) * 4


class World:
    """Nodes that list `members` as their peers."""

    def __init__(self, folder: Path, stack: contextlib.ExitStack) -> None:
        self.folder, self.stack, self.members = folder, stack, []
        self.tls_dir = self.identity("a secret")

    def identity(self, secret: str) -> Path:
        authority, key = certificates.derive_authority(secret), certificates.new_key()
        (folder := self.folder / os.urandom(4).hex()).mkdir()
        (folder / "key.pem").write_bytes(key)
        (folder / "key.pem").chmod(0o600)
        (folder / "ca.pem").write_bytes(authority.pem)
        now = datetime.datetime.now(datetime.UTC)
        (folder / "cert.pem").write_bytes(certificates.issue(authority, certificates.load_key(key), "n", now))
        return folder

    def node(self, secret: str = "a secret", id: str | None = None) -> FakeNode:
        own = self.identity(secret)
        context = tls.server_context(str(self.tls_dir / "ca.pem"), str(own / "cert.pem"), str(own / "key.pem"))
        node = self.stack.enter_context(FakeNode(self.folder, context))
        node.put(DATA, "file")
        node.hooks["PEERS"] = lambda conn, _: ([conn.part(encode(it)) for it in self.members], conn.ok())
        key = certificates.load_key((own / "key.pem").read_bytes())
        id = id or certificates.node_id_of(certificates.public_bytes(key))
        self.members.append(Peer("n", id, node.address, "alive", False, "", 1, 0, 0, "0.10.0", None, None))
        return node

    def client(self, *nodes: FakeNode, **options) -> Client:
        return self.stack.enter_context(Client([it.address for it in nodes], tls_dir=self.tls_dir, **options))


@pytest.fixture
def world(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    with contextlib.ExitStack() as stack:
        yield World(tmp_path, stack)


def crash_at(node: FakeNode, verb: str, before=lambda conn: None) -> None:
    def hook(conn, line):
        before(conn)
        node.crash()
        raise ClientClosed

    node.hooks[verb] = hook


def asked(node: FakeNode) -> list[tuple[str, ...]]:
    return [it for it in node.requests if it[0] not in ("HELLO", "PEERS")]


def test_a_later_client_remembers_the_members_without_asking_again(world, caplog):
    first, second = world.node(), world.node()
    world.client(first).stat("file")
    first.crash()
    assert (client := world.client(first)).stat("file").size == len(DATA)
    assert client.address == second.address and second.address in caplog.text
    assert ("PEERS",) not in second.requests
    with pytest.raises(errors.Unreachable):
        world.client(first, failover=False).stat("file")


def test_a_node_that_cannot_list_its_members_is_used_all_the_same(world):
    node = world.node()
    node.hooks["PEERS"] = lambda conn, _: conn.part(b"not a row\n")
    assert world.client(node).stat("file").size == len(DATA)


@pytest.mark.parametrize("damage", [b"", b"\xff\x00 x\n" * 9, b"127.0.0.1:1 half-a-li"], ids=["empty", "noise", "cut"])
def test_a_damaged_cache_is_replaced(world, tmp_path, damage):
    first, second = world.node(), world.node()
    world.client(first).stat("file")
    (cache,) = (tmp_path / "cache").rglob("*.members")
    cache.write_bytes(damage)
    world.client(first).stat("file")
    assert second.address in KnownNodes([first.address], str(world.tls_dir)).addresses


@pytest.mark.parametrize("stranger", [{"secret": "another secret"}, {"id": "the-former-owner"}])
def test_a_stranger_at_a_remembered_address_gets_no_request(world, stranger):
    first, other = world.node(), world.node(**stranger)
    (client := world.client(first)).stat("file")
    first.crash()
    with pytest.raises(errors.Unreachable):
        client.stat("file")
    assert other.requests == []


def test_a_stranger_at_the_first_address_is_passed_over(world):
    stranger, second = world.node("another secret"), world.node()
    assert world.client(stranger, second).stat("file").size == len(DATA)
    assert stranger.requests == []


def test_a_read_asks_for_the_rest_of_its_cid(world):
    first, second = world.node(), world.node()
    cid = first.pinned["file"]
    crash_at(first, "READ", lambda conn: conn.part(DATA[10:110]))
    assert b"".join(world.client(first).read(cid, 10, 500)) == DATA[10:510]
    assert asked(second) == [("READ", f"p2pfs://{cid}", "110", "400")]


def test_a_removal_is_not_sent_twice_but_the_next_one_goes_on(world):
    first, second = world.node(), world.node()
    crash_at(first, "UNPIN")
    with pytest.raises(errors.Unreachable, match="may or may not"):
        (client := world.client(first)).remove("file")
    assert asked(second) == []
    assert client.remove("file")


def test_a_request_about_the_node_reaches_no_other(world):
    first, second = world.node(), world.node()
    first.crash()
    (client := world.client(first, second)).stat("file")
    for request in (client.drain, client.scrub, client.can_stop, client.metrics):
        with pytest.raises(errors.Unreachable, match=first.address):
            request()
    assert asked(second) == [("STAT", "file")]


@pytest.mark.parametrize("verb", ["KMS export", "KMS rebind", "LEADER"])
def test_a_request_about_the_cluster_goes_on(world, tmp_path, verb):
    first, second = world.node(), world.node()
    first.crash()
    client, name = world.client(first, second), verb.split()[0]
    second.hooks[name] = lambda conn, _: conn.sock.sendall(wire.format_error(errors.Refused("it has arrived")))
    request = {
        "KMS export": lambda: client.export_master_keys(tmp_path / "keys"),
        "KMS rebind": lambda: client.rebind_objects("s3://bucket"), "LEADER": client.transfer_leader,
    }[verb]
    with pytest.raises(errors.Refused, match="it has arrived"):
        request()


def test_an_export_takes_the_whole_dump_from_the_next_node(world, tmp_path):
    first, second = world.node(), world.node()
    crash_at(first, "DUMP", lambda conn: conn.part(ledger_dump.header_line(source="export", created="before" * 99)))
    dump = ledger_dump.header_line(source="export", pins="yes", created="later")
    dump += ledger_dump.checkpoint_line(ledger_dump.DumpCheckpoint(0, 0))
    second.hooks["DUMP"] = lambda conn, _: (conn.part(dump), conn.ok())
    world.client(first).export_buckets(tmp_path / "backup")
    assert (tmp_path / "backup" / "ledger.jsonl").read_bytes() == dump


def test_a_file_object_is_sent_again_from_its_position_and_a_pipe_is_not(world):
    first, second = world.node(), world.node()

    class Source(io.BytesIO):
        def readinto(self, view):
            first.crash()
            return super().readinto(memoryview(view)[:100])

        def read(self, size=-1):
            first.crash()
            return super().read(100)

    class Pipe(Source):
        def seekable(self):
            return False

    (source := Source(DATA)).seek(24)
    stored = world.client(first).store(source, name="copy")
    assert second.trees[str(stored.cid)] == DATA[24:]
    first = world.node()
    with pytest.raises(errors.Unreachable, match="nothing was stored"):
        world.client(first, second).store(Pipe(DATA), name="piped")
    assert "piped" not in second.pinned


def test_a_stream_that_only_claims_to_be_seekable_fails_like_a_pipe(world):
    first, second = world.node(), world.node()
    crash_at(first, "STORE", lambda conn: conn.body(100_000))
    read_fd, write_fd = os.pipe()
    os.write(write_fd, gzip.compress(bytes(40 << 20), 9))
    os.close(write_fd)
    with open(read_fd, "rb", buffering=0) as pipe, pytest.raises(errors.Unreachable, match="cannot be read again"):
        world.client(first).store(gzip.GzipFile(fileobj=pipe), name="unzipped")
    assert "unzipped" not in second.pinned


def test_a_slow_node_is_awaited_and_a_silent_one_is_left(world, monkeypatch):
    monkeypatch.setattr(failure_detection, "SILENCE_S", 0.01)
    monkeypatch.setattr(failure_detection, "HEAD_START_S", WAIT_S)
    first, second, probes = world.node(), world.node(), threading.Semaphore(0)
    first.hooks["HELLO"] = lambda *it: (first._hello(*it), probes.release())
    first.hooks["STAT"] = lambda *it: ([probes.acquire(timeout=WAIT_S) for _ in range(4)], first._stat(*it))
    (client := world.client(first)).stat("file")
    assert first.connections >= 4 and second.requests == []

    def freeze(*_):
        monkeypatch.setattr(failure_detection, "HEAD_START_S", 0.0)
        first.hooks["HELLO"] = freeze
        first.release.wait(WAIT_S)

    first.hooks["STAT"] = freeze
    try:
        client.stat("file")
        assert client.address == second.address and first.requests.count(("STAT", "file")) == 2
    finally:
        first.release.set()


def test_a_client_that_can_start_no_thread_works_and_goes_on(world, monkeypatch):
    first, second, start = world.node(), world.node(), threading.Thread.start

    def refusing_start(thread):  # as at the limit of processes
        if threading.current_thread() is threading.main_thread():
            raise RuntimeError("can't start new thread")
        start(thread)

    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", refusing_start)
        assert (client := world.client(first)).stat("file").size == len(DATA)
        first.crash()
        assert client.stat("file").size == len(DATA) and client.address == second.address


def test_the_watchdog_survives_collecting_an_abandoned_answer(world, monkeypatch):
    first, _ = world.node(), world.node()
    traffic, is_abandoned, is_collected = failure_detection._traffic, threading.Event(), threading.Event()

    def collecting(connection):  # any allocation may start the collector
        if is_abandoned.is_set():
            gc.collect()
            is_collected.set()
        return traffic(connection)

    monkeypatch.setattr(failure_detection, "SILENCE_S", 0.01)
    monkeypatch.setattr(failure_detection, "_traffic", collecting)
    gc.disable()
    try:
        cycle = [(client := world.client(first)).read("file")]
        cycle += [next(cycle[0]), cycle]
        del cycle
        is_abandoned.set()
        assert is_collected.wait(10)
    finally:
        gc.enable()
    assert client.stat("file").size == len(DATA)


def test_a_replayed_answer_gives_what_is_new_and_must_begin_alike():
    rest = resumption(EXPORT, ByRef("name"))
    assert rest.take(b"abcd") == b"abcd"
    rest.begin()
    assert [rest.take(it) for it in (b"ab", b"", b"cde", b"f")] == [None, None, b"e", b"f"]
    rest.begin()
    with pytest.raises(errors.Unreachable, match="differently"):
        rest.take(b"abXdefg")
    rest.begin()
    rest.take(b"abc")
    with pytest.raises(errors.Unreachable, match="differently"):
        rest.end(None)


def test_routes_name_verbs():
    assert {it.split()[0] for it in ROUTES} <= set(wire.VERBS)


@pytest.mark.parametrize("address", [[], ["a:1", 2], "a:1,b", "a:1, b:99999"])
def test_a_bad_list_of_addresses_is_refused(address):
    with pytest.raises(errors.UsageError):
        Client(address, tls_dir="tls")
