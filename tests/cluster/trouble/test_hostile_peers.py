"""Members that hang, lie or send garbage: gets and stores still succeed, and `peers` reports the fault."""

import random
import signal
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from devtools.harness.cluster import Cluster, Node, wait_until
from p2pfs import Client
from tests.cluster.trouble import fake_member as fakes
from tests.cluster.trouble.fake_member import FakeMember

MIB = 1024 * 1024
DELAY_S = 8.0
"""The extra time that a faulty peer may add to a get: well below the 15 s after which a request to it times out."""
STORE_DELAY_S = 12.0
"""The extra time for a store, which may wait several times for the quorum's grace period or for a fallback node."""
NOISE = 2
"""The factor by which the same command may be slower because of other load on the machine."""


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    """Two real nodes with two replicas. The fake member is the third node."""
    with Cluster(tmp_path, 2, cluster__replicas="2", cluster__write_quorum="2") as nodes:
        yield nodes


@pytest.fixture
def fake(tmp_path: Path, cluster: Cluster) -> Iterator[FakeMember]:
    """The third member. On teardown, checks that the real nodes have released all buffers."""
    with FakeMember(tmp_path, cluster) as member:
        yield member
        for node in cluster:
            wait_until(
                lambda node=node: node.json("status", check=False)[0]["buffers_in_use"] == 0, 60,
                f"{node.name} has its buffers back",
            )


def new_file(folder: Path, name: str, mib: int) -> Path:
    path = folder / name
    path.write_bytes(random.randbytes(mib * MIB + 17))
    return path


def timed_get(node: Node, name: str, target: Path) -> float:
    begin = time.monotonic()
    node.cli("get", name, "-o", str(target))
    return time.monotonic() - begin


def timed_store(node: Node, path: Path) -> tuple[dict[str, Any], float]:
    begin = time.monotonic()
    receipt = node.json("store", str(path))[0]
    return receipt, time.monotonic() - begin


class PeerErrorWatcher:
    """Polls `peers` on a node and collects the fake member's errors, which may show for only a few seconds."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run)
        self.errors: set[str] = set()

    def __enter__(self) -> set[str]:
        self._thread.start()
        return self.errors

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        self._thread.join()

    def _run(self) -> None:
        with Client(str(self._node.control)) as client:
            is_last = False
            while not is_last:  # one more poll, since the command may end just after the error
                is_last = self._stop.wait(0.1)
                self.errors |= {peer.error for peer in client.peers() if peer.name == "fake"}


def settle(cluster: Cluster) -> None:
    """Wait until no node avoids the fake member. On a busy machine, even a correct member is sometimes late."""
    for node in cluster:
        with Client(str(node.control)) as client:
            wait_until(
                lambda client=client: any(
                    peer.name == "fake" and peer.state == "alive" and not peer.error for peer in client.peers()
                ), 120, f"{node.name} trusts it",
            )


def test_fake_member_refutes_suspicion(cluster: Cluster, fake: FakeMember) -> None:
    fake.overrides["PING"] = fakes.stall
    wait_until(lambda: cluster[0].states()["fake"] != "alive", 60, "it is suspected")
    del fake.overrides["PING"]
    wait_until(lambda: cluster[0].states()["fake"] == "alive", 60, "it said that it lives")


def is_reported(errors: set[str], words: str) -> bool:
    return any(words in error for error in errors)


GETS = [
    ("stalls before the answer", "GETBLOCKS", fakes.stall, "in time"),
    ("stalls in the body", "GETBLOCKS", fakes.stall_in_body, "in time"),
    ("hangs up in the body", "GETBLOCKS", fakes.close_in_body, "early"),
    ("wrong bytes", "GETBLOCKS", fakes.wrong_bytes, "wrong bytes"),
    ("rubbish", "GETBLOCKS", fakes.garbage, "printable ASCII"),
]


@pytest.mark.parametrize(("verb", "behaviour", "named"), [row[1:] for row in GETS], ids=[row[0] for row in GETS])
def test_get_survives_a_faulty_peer(
    cluster: Cluster, fake: FakeMember, tmp_path: Path, verb: str, behaviour: fakes.Behaviour, named: str
) -> None:
    path = new_file(tmp_path, "f", 40)
    settle(cluster)
    cluster[0].cli("store", str(path))
    assert fake.blocks, "it took none of the blocks"
    baseline_s = timed_get(cluster[1], "f", tmp_path / "usual")
    settle(cluster)
    fake.overrides[verb] = behaviour
    fake.requests.clear()
    with PeerErrorWatcher(cluster[1]) as errors:
        elapsed_s = timed_get(cluster[1], "f", tmp_path / "back")
        for number in range(8):  # being late for one or two blocks does not count as a fault
            if not is_reported(errors, named):
                cluster[1].cli("get", "f", "-o", str(tmp_path / f"back{number}"))
    assert (tmp_path / "back").read_bytes() == path.read_bytes()
    assert fake.requests["GETBLOCKS"], "nothing was tried"
    assert is_reported(errors, named), errors
    assert elapsed_s < NOISE * baseline_s + DELAY_S


def test_get_survives_a_false_have(
    cluster: Cluster, fake: FakeMember, tmp_path: Path
) -> None:
    path = new_file(tmp_path, "f", 20)
    cluster[0].cli("store", str(path))
    baseline_s = timed_get(cluster[1], "f", tmp_path / "usual")
    fake.overrides["HAVE"], fake.overrides["GETBLOCKS"] = fakes.claim_all, fakes.not_found
    elapsed_s = timed_get(cluster[1], "f", tmp_path / "back")
    assert (tmp_path / "back").read_bytes() == path.read_bytes()
    assert elapsed_s < NOISE * baseline_s + DELAY_S


STORES = [
    ("PUTBLOCKS is never answered", "PUTBLOCKS", fakes.stall, "did not take a block"),
    ("HAVE is never answered", "HAVE", fakes.stall, "did not take a block"),
    ("rubbish to PUTBLOCKS", "PUTBLOCKS", fakes.garbage, "printable ASCII"),
    ("rubbish to HAVE", "HAVE", fakes.garbage, "printable ASCII"),
]


@pytest.mark.parametrize(("verb", "behaviour", "named"), [row[1:] for row in STORES], ids=[row[0] for row in STORES])
def test_store_survives_a_faulty_peer(
    cluster: Cluster, fake: FakeMember, tmp_path: Path, verb: str, behaviour: fakes.Behaviour, named: str
) -> None:
    path = new_file(tmp_path, "f", 40)
    _, baseline_s = timed_store(cluster[0], new_file(tmp_path, "usual", 40))
    settle(cluster)
    fake.overrides[verb] = behaviour
    with PeerErrorWatcher(cluster[0]) as errors:
        receipt, elapsed_s = timed_store(cluster[0], path)
    assert is_reported(errors, named), errors
    assert fake.requests[verb]
    assert receipt["replicas"] == 2
    assert receipt["nodes"] == ["node-a", "node-b"]
    assert elapsed_s < NOISE * baseline_s + STORE_DELAY_S
    fake.overrides["GETBLOCKS"] = fake.overrides["HAVE"] = fakes.garbage
    for node in cluster:
        node.cli("get", "f", "-o", str(tmp_path / node.name / "back"))
        assert (tmp_path / node.name / "back").read_bytes() == path.read_bytes()


def new_tree(folder: Path, name: str) -> Path:
    tree = folder / name
    tree.mkdir()
    for number in range(300):
        (tree / f"{number}").write_bytes(random.randbytes(1000))
    return tree


@pytest.mark.parametrize(("verb", "behaviour", "named"), [
    ("PUTBLOCKS", fakes.stall, "small blocks within"), ("PUTBLOCKS", fakes.garbage, "printable ASCII"),
    ("HAVE", fakes.stall, "small blocks within"),
])
def test_small_writes_survive_a_faulty_peer(
    cluster: Cluster, fake: FakeMember, tmp_path: Path, verb: str, behaviour: fakes.Behaviour, named: str
) -> None:
    _, baseline_s = timed_store(cluster[0], new_tree(tmp_path, "usual"))
    settle(cluster)
    fake.overrides[verb] = behaviour
    with PeerErrorWatcher(cluster[0]) as errors:
        receipt, elapsed_s = timed_store(cluster[0], new_tree(tmp_path, "tree"))
    assert is_reported(errors, named), errors
    assert fake.requests[verb]
    assert receipt["replicas"] == 2 and receipt["nodes"] == ["node-a", "node-b"]
    assert elapsed_s < NOISE * baseline_s + STORE_DELAY_S


@pytest.mark.parametrize(("behaviour", "named"), [
    (fakes.stall, "in time"), (fakes.garbage, "printable ASCII"), (fakes.wrong_bytes, "wrong bytes"),
])
def test_small_reads_survive_a_faulty_peer(
    cluster: Cluster, fake: FakeMember, tmp_path: Path, behaviour: fakes.Behaviour, named: str
) -> None:
    writer, reader = cluster
    tree = new_tree(tmp_path, "tree")
    reader.stop()  # or it would get the copies for which the fake member is late
    writer.cli("store", str(tree))
    # It then asks only a block's first owner. Given a choice, it may always prefer the real node, which is faster.
    reader.options |= {"cluster.replicas": "1", "cluster.write_quorum": "1"}
    reader.start()
    baseline_s = timed_get(reader, "tree", tmp_path / "usual")
    settle(cluster)
    fake.overrides[fakes.SMALL_READ] = behaviour
    fake.requests.clear()
    with PeerErrorWatcher(reader) as errors:
        elapsed_s = timed_get(reader, "tree", tmp_path / "back")
    for path in tree.iterdir():
        assert (tmp_path / "back" / path.name).read_bytes() == path.read_bytes()
    assert fake.requests[fakes.SMALL_READ], "nothing was tried"
    assert is_reported(errors, named), errors
    assert elapsed_s < NOISE * baseline_s + DELAY_S


def test_data_survives_a_falsely_acknowledged_put(
    cluster: Cluster, fake: FakeMember, tmp_path: Path
) -> None:
    # Members are trusted (docs/internals/COPIES.md), so the data survives on the quorum's other replicas.
    path = new_file(tmp_path, "f", 20)
    fake.overrides["PUTBLOCKS"] = fakes.fake_put
    receipt = cluster[0].json("store", str(path))[0]
    assert "fake" in receipt["nodes"]
    assert not fake.blocks
    for node in cluster:
        node.cli("get", "f", "-o", str(tmp_path / node.name / "back"))
        assert (tmp_path / node.name / "back").read_bytes() == path.read_bytes()


@pytest.mark.slow
def test_a_stopped_node_delays_neither_gets_nor_stores_for_long(tmp_path: Path) -> None:
    path, other = new_file(tmp_path, "f", 100), new_file(tmp_path, "g", 60)
    with Cluster(tmp_path, 3, cluster__replicas="2", cluster__write_quorum="2") as cluster:
        a, b, c = cluster
        _, usual_store_s = timed_store(a, path)
        baseline_s = timed_get(b, "f", tmp_path / "usual")
        c.signal(signal.SIGSTOP)
        elapsed_s = timed_get(b, "f", tmp_path / "back")
        assert (tmp_path / "back").read_bytes() == path.read_bytes()
        assert elapsed_s < NOISE * baseline_s + DELAY_S
        c.signal(signal.SIGCONT)
        wait_until(lambda: a.states()["node-c"] == b.states()["node-c"] == "alive", 60, "it is back")
        c.signal(signal.SIGSTOP)
        receipt, elapsed_s = timed_store(a, other)
        assert receipt["replicas"] == 2
        # The pin is also pushed to the stopped node, until the failure detector declares it dead.
        assert elapsed_s < NOISE * usual_store_s + STORE_DELAY_S + 5
        for node in (a, b):
            wait_until(lambda node=node: node.json("status", check=False)[0]["buffers_in_use"] == 0, 60, "buffers")
