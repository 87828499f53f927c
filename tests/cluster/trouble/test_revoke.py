"""A stolen node is revoked while it runs and others store. Every member that knows of the revocation refuses it."""

import contextlib
import os
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from devtools.harness.cluster import Cluster, Node, wait_until
from p2pfs import Client, errors
from p2pfs.cluster.revoked_file import load_revoked
from p2pfs.cluster.swim.member import Member
from p2pfs.cluster.swim.revocation import Revocations
from p2pfs.cluster.verbs import Table
from p2pfs.formats.ipld.cid import CID
from p2pfs.net import tls
from p2pfs.net.client_connection import Connection, connect
from p2pfs.protocol import wire

BLOCK = CID.parse("bafkreiepinbumzepnoln7co5vea4kf3lcctnqolb3u6bvsellgznymt2uq")


def as_node(thief: Node, target: Node) -> Connection:
    """Connect with the credentials on a node's disk, as its thief could."""
    files = (str(thief.data_dir / name) for name in ("tls/ca.pem", "tls/cert.pem", "identity.pem"))
    return connect(target.address, tls.client_context(*files), 10.0, None)


def is_refused(thief: Node, target: Node) -> bool:
    with contextlib.closing(as_node(thief, target)) as connection:
        try:
            connection.request("DIGESTS")
        except errors.IdentityRefused as error:
            return "was revoked" in str(error)
        except errors.Unreachable:  # it learned of the revocation after we connected, and closed the connection
            return False
    return False


class StoreLoad:
    """Continuously stores small files through a node."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self.stored = 0
        self.failures: list[str] = []
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run)

    def _run(self) -> None:
        with Client(str(self._node.control), timeout_s=60) as client:
            while not self._stop.is_set():
                try:
                    client.store(_Bytes(os.urandom(300_000)), name=f"load {self.stored}")
                    self.stored += 1
                except errors.P2pfsError as error:
                    self.failures.append(str(error))

    def wait_for_stores(self, count: int) -> None:
        """Wait until `count` more files are stored, or a store has failed."""
        target = self.stored + count
        wait_until(lambda: self.stored >= target or self.failures, 60, f"{count} more stores")

    def __enter__(self) -> StoreLoad:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        self._thread.join()


class _Bytes:
    """A file object without a descriptor."""

    def __init__(self, data: bytes) -> None:
        self._data = data

    def read(self, size: int = -1) -> bytes:
        data, self._data = self._data, b""
        return data


def test_a_revoked_node_gets_nothing_and_the_others_go_on(tmp_path: Path) -> None:
    with Cluster(tmp_path, 3, cluster__replicas="2", cluster__write_quorum="2", repair__audit_interval="2s") as cluster:
        a, b, c = cluster
        row = next(peer for peer in a.json("peers") if peer["name"] == "node-c")
        with StoreLoad(a) as load, contextlib.closing(as_node(c, a)) as old:
            load.wait_for_stores(5)
            old.request("DIGESTS")
            done = a.cli("forget", "--revoke", "node-c")
            assert row["id"] in done.stdout
            assert "replace the secret now" in done.stdout
            assert "not notified yet" not in done.stdout
            # On every node, open connections are closed immediately, and new ones are refused whatever the verb.
            with pytest.raises(errors.Unreachable):
                old.request("DIGESTS")
            mine = Member(row["id"], "node-c", (c.address,), incarnation=int(time.time() * 1000) + 10**6)
            requests: list[tuple[str, tuple[object, ...], bytes | None]] = [
                ("HELLO", (wire.VERSION, row["id"], "0" * 16, 0), None),
                ("PING", (), Table(mine, []).to_body()),
                ("MEMBERS", (), Table(mine, []).to_body()),
                ("BLOCK", (BLOCK,), None), ("STATUS", (), None),
                ("GETBLOCKS", ("search",), f"{BLOCK} 2".encode()),
            ]
            for node in (a, b):
                assert is_refused(c, node)
                for verb, args, body in requests:
                    with contextlib.closing(as_node(c, node)) as connection, \
                            pytest.raises(errors.IdentityRefused, match="was revoked"):
                        connection.request(verb, *args, body=body)
            load.wait_for_stores(5)
            # The revoked node keeps gossiping, but is not readmitted, and eventually sees the others as dead.
            wait_until(lambda: set(c.states().values()) == {"alive", "dead"}, 60, "node-c is alone")
            load.wait_for_stores(5)
        assert load.failures == []
        for node in (a, b):
            wait_until(lambda node=node: node.states() == {"node-a": "alive", "node-b": "alive"}, 60, "the two others")
            wait_until(lambda node=node: node.cli("status", check=False).returncode == 0, 120, f"{node.name} healthy")
        assert a.cli("get", "load 0", "-o", str(tmp_path / "back")).returncode == 0
        # The revocation is durable: restarting either side does not readmit the node.
        for node in (a, c):
            node.kill()
            # The answer to a probe that was under way may have told it, and then it refuses to start.
            if node is a or row["id"] not in Revocations(load_revoked(c.data_dir)):
                node.start()
        assert is_refused(c, a)
        assert is_refused(c, b)
        wait_until(lambda: a.states() == {"node-a": "alive", "node-b": "alive"}, 60, "node-a and node-b")


@pytest.fixture
def pair(tmp_path: Path) -> Iterator[Cluster]:
    with Cluster(tmp_path, 3, cluster__replicas="1", cluster__write_quorum="1") as cluster:
        yield cluster


def test_absent_member_learns_of_a_revocation(pair: Cluster) -> None:
    a, b, c = pair
    b.kill()
    wait_until(lambda: a.states().get("node-b") == "dead", 60, "node-b is dead")
    done = a.json("forget", "--revoke", "node-c")[0]
    assert done["untold"] == ["node-b"]
    assert is_refused(c, a)
    b.start()
    wait_until(lambda: is_refused(c, b), 60, "node-b knows")
    wait_until(lambda: b.states() == {"node-a": "alive", "node-b": "alive"}, 60, "node-b has struck it")
    wait_until((b.data_dir / "revoked").exists, 60, "node-b has saved it")
    assert (b.data_dir / "revoked").read_text() == done["id"] + "\n"


def test_a_clients_certificate_is_revoked_by_its_id(pair: Cluster, tmp_path: Path) -> None:
    a, b, _ = pair
    granted = a.json("grant", "--role=admin", f"--output={tmp_path / 'eve'}", "eve")[0]
    with Client(b.address, tls_dir=tmp_path / "eve") as eve:
        assert len(eve.peers()) == 3
        done = a.cli("forget", "--revoke", granted["id"])
        assert granted["id"] in done.stdout
        # The client's open connection is closed and a new one is refused, on the other nodes too.
        with pytest.raises(errors.P2pfsError):
            eve.peers()
        with pytest.raises(errors.IdentityRefused, match="was revoked") as refused:
            eve.peers()
        assert refused.value.exit_code == 9
    assert len(a.states()) == 3


def test_invalid_revocations_are_rejected(pair: Cluster) -> None:
    a = pair[0]
    assert a.cli("forget", "--revoke", "node-x", check=False).returncode == 3
    done = a.cli("forget", "--revoke", "node-a", check=False)
    assert (done.returncode, "this node itself" in done.stderr) == (9, True)


def test_revoked_seed_is_refused_and_does_not_start(pair: Cluster) -> None:
    a, b, c = pair
    c.kill()
    id = b.json("forget", "--revoke", "node-a")[0]["id"]
    # With no peers left, node-b contacts its seed.
    wait_until(lambda: f"seed {a.address}: {a.address}: {id} was revoked" in b.log(), 60, "node-b refuses its seed")
    a.kill()
    (a.data_dir / "revoked").write_text(f"{id}\n")
    with pytest.raises(RuntimeError, match="did not become ready"):
        a.start()
    assert a.stop() == errors.Refused.exit_code
    assert f"the identity of this node, {id}, was revoked" in a.log()
