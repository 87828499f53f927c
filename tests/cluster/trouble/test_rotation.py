"""Rotates the cluster secret as docs/SECURITY.md describes, while clients keep storing and reading."""

import contextlib
import os
import random
import shutil
import signal
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from devtools.harness.cluster import Cluster, Node, wait_until
from p2pfs import Client, errors
from p2pfs.client.rpc import connection_pool
from p2pfs.net import tls
from p2pfs.net.client_connection import Connection, connect
from tests.sockets import issue_tls_files

OLD, NEW = "1" * 64, "2" * 64
ROUNDS = 2
"""The number of rounds that each worker completes at each stage of the rotation."""
WAIT_S = 60.0


class Worker:
    """Repeats one step in a thread, and collects its errors in `failures`."""

    def __init__(self, step: Callable[[], None]) -> None:
        self.begun = self.done = 0
        self.failures: list[str] = []
        self._step = step
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run)
        self._thread.start()

    def _run(self) -> None:
        while not self._stop.is_set():
            self.begun += 1
            try:
                self._step()
            except Exception as error:  # noqa: BLE001  # all of them are to be told
                self.failures.append(repr(error))
            self.done += 1

    def stop(self) -> None:
        self._stop.set()
        self._thread.join(WAIT_S)
        assert not self._thread.is_alive()


class RotationLoad:
    """A local client on each of three nodes, which stores there and reads at the next, plus two remote clients."""

    def __init__(self, nodes: Cluster, folder: Path) -> None:
        self._nodes = nodes
        self.certificates = folder / "client"
        self._folders = 0
        self.copy_client()
        self.remote = Client(nodes[1].address, tls_dir=self.certificates)
        self.workers = [Worker(self._user(number)) for number in range(3)]
        self.workers += [Worker(self._remote), Worker(self._fresh_client)]

    def _user(self, number: int) -> Callable[[], None]:
        ours, other = (Client(str(self._nodes[one % 3].control)) for one in (number, number + 1))

        def step() -> None:
            data = random.randbytes(1_100_000)  # two leaves and a branch
            small = random.randbytes(3000)
            for content in (data, small):
                stored = ours.store(_Pipe(content), name=f"f{number}")
                assert stored.replicas >= 2  # a slow write is hedged, and both may succeed
                assert b"".join(other.read(stored.cid)) == content

        return step

    def _remote(self) -> None:
        content = random.randbytes(100_000)
        assert b"".join(self.remote.read(self.remote.store(_Pipe(content), name="remote").cid)) == content

    def _fresh_client(self) -> None:
        with Client(self._nodes[2].address, tls_dir=self.certificates) as client:
            assert len(client.peers()) == 3

    def copy_client(self) -> None:
        """Atomically replace the remote clients' credentials with a copy of a node's `client` directory."""
        self._folders += 1
        fresh = self.certificates.with_name(f"client-{self._folders}")
        shutil.copytree(self._nodes[0].data_dir / "client", fresh)
        link = self.certificates.with_name("link")
        link.symlink_to(fresh)
        os.replace(link, self.certificates)

    def wait_for_progress(self) -> None:
        """Wait until each worker has completed ROUNDS more rounds, and check that none has failed."""
        targets = [worker.done + ROUNDS for worker in self.workers]
        wait_until(
            lambda: all(worker.done >= count for worker, count in zip(self.workers, targets, strict=True)), WAIT_S,
            "everybody goes on",
        )
        assert not self.failures()

    def failures(self) -> list[str]:
        return [failure for worker in self.workers for failure in worker.failures]

    def stop(self) -> None:
        for worker in self.workers:
            worker.stop()


class _Pipe:
    """A file object that `store` reads like a pipe."""

    def __init__(self, data: bytes) -> None:
        self._data = data

    def read(self, size: int) -> bytes:
        data, self._data = self._data[:size], self._data[size:]
        return data


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[Cluster]:
    cluster = Cluster(tmp_path, 3, cluster__replicas="2", cluster__write_quorum="2")
    for node in cluster:
        del node.options["cluster.secret"]
        node.options["cluster.secret_file"] = str(secret_file(node))
        write(node, OLD)
    with cluster:
        yield cluster


def secret_file(node: Node) -> Path:
    return node.folder / f"{node.name}.secret"


def write(node: Node, *secrets: str) -> None:
    path = secret_file(node)
    path.touch(0o600)
    path.write_text("".join(f"{secret}\n" for secret in secrets))


def roll_out(cluster: Cluster, *secrets: str, each: Callable[[], object] = lambda: None) -> None:
    """Install these secrets and reload, one node at a time."""
    for node in cluster:
        write(node, *secrets)
        before = node.log().count("configuration reloaded")
        node.signal(signal.SIGHUP)
        wait_until(lambda node=node, before=before: node.log().count("configuration reloaded") > before, 60, "SIGHUP")
        each()


def connect_with(node: Node, folder: Path, secret: str, *, role: str) -> Connection:
    """Connect with a certificate derived from `secret`, trusting nodes with either the old or the new secret."""
    files = issue_tls_files(folder, secret, accepts=(OLD, NEW), role=role)
    return connect(node.address, tls.client_context(*files.files), 10.0, None)


def test_rotation_drops_no_request_and_retires_the_old_secret(
    nodes: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connection_pool, "MAX_TLS_AGE_S", 0.5)
    load = RotationLoad(nodes, tmp_path)
    try:
        load.wait_for_progress()
        intruders = [connect_with(node, tmp_path / f"{node.name}-{role}", OLD, role=role)
                     for node in nodes for role in ("", "admin")]
        for intruder in intruders:
            intruder.request("STATUS")
        roll_out(nodes, OLD, NEW, each=load.wait_for_progress)
        load.copy_client()  # trusts both CAs
        roll_out(nodes, NEW, OLD, each=load.wait_for_progress)
        load.copy_client()  # has a certificate from the new secret
        copied = time.monotonic()
        # Clients pick up the new certificate on their own, within MAX_TLS_AGE_S.
        wait_until(lambda: time.monotonic() > copied + 2 * connection_pool.MAX_TLS_AGE_S, 60, "connections are renewed")
        load.wait_for_progress()
        for intruder in intruders:
            intruder.request("STATUS")  # the old secret is accepted until the last step
        roll_out(nodes, NEW, each=load.wait_for_progress)
        for intruder in intruders:
            with pytest.raises(errors.Unreachable), contextlib.closing(intruder):
                intruder.request("STATUS")
        load.wait_for_progress()
    finally:
        load.stop()
    assert not load.failures()
    for number, node in enumerate(nodes):
        for role in ("", "admin"):
            with contextlib.closing(connect_with(node, tmp_path / f"late-{number}", OLD, role=role)) as connection, \
                    pytest.raises(errors.IdentityRefused):
                connection.request("STATUS")
        assert set(node.states().values()) == {"alive"}
        assert node.metric("p2pfs_greenlet_failures_total") == 0
