"""A node under attack by unauthenticated clients or members keeps serving, enforces its limits and leaks nothing.

`python -m devtools.bench attack` measures the slowdown for other clients.
"""

import filecmp
import os
import random
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from devtools.harness.attacks import ATTACKS, under_attack
from devtools.harness.cluster import Cluster, Node, wait_until
from p2pfs import Client, errors
from p2pfs.net.connection_limits import CONNECTIONS_PER_MEMBER, MAX_UNAUTHENTICATED_PER_HOST
from p2pfs.net.server import Session
from p2pfs.protocol import wire
from p2pfs.protocol.wire import Line
from tests.cluster.trouble.fake_member import FakeMember

MIB = 1024 * 1024
MAX_MEMORY = 215 * MIB
"""`readers` takes the most, 205 MiB: an idle node's 85, 51 in buffers, the spool's 32, and the rest for being busy."""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("attacks"), 3, cluster__replicas="2", cluster__write_quorum="2") as nodes:
        first = nodes.folder / "large"
        first.write_bytes(random.randbytes(20 * MIB))
        nodes[0].cli("store", str(first))
        yield nodes


def descriptors(node: Node) -> int:
    assert node.process is not None
    return len(os.listdir(f"/proc/{node.process.pid}/fd"))


def greenlets(node: Node) -> int:
    return node.dump().count('<Greenlet "')


def refused(node: Node, reason: str) -> float:
    with Client(str(node.control)) as client:
        lines = client.metrics().splitlines()
    label = f'p2pfs_refused_connections_total{{why="{reason}"}} '
    return sum(float(line.removeprefix(label)) for line in lines if line.startswith(label))


def store_and_get(cluster: Cluster, folder: Path, turn: int) -> None:
    """Store a file at the attacked node, and read it back there and at another node."""
    path, back = folder / f"f{turn}", folder / f"back{turn}"
    path.write_bytes(random.randbytes(2 * MIB))
    receipt = cluster[0].json("store", str(path))[0]
    assert receipt["replicas"] >= 2
    cluster[1].cli("get", receipt["cid"], "-o", str(back))
    assert filecmp.cmp(back, path, shallow=False)
    assert cluster[0].cli("cat", receipt["cid"], "--length=10", check=False).returncode == 0


def names(node: Node) -> set[str]:
    return {row["name"] for row in node.json("peers")}


def no_ghosts(cluster: Cluster) -> None:
    for node in cluster:
        assert not any(name.startswith("ghost") for name in names(node))
        with Client(str(node.control)) as client:
            client.status()


def no_future_values(cluster: Cluster) -> None:
    for node in cluster:
        for row in node.json("peers"):
            assert row["incarnation"] < 2**50
    wait_until(lambda: "over a day in the future" in cluster[0].log(), 60, "rows of the far future are named")
    wait_until(lambda: "hours in the future" in cluster[0].log(), 60, "stamps of the far future are named")


def idle_were_evicted(cluster: Cluster) -> None:
    wait_until(lambda: refused(cluster[0], "crowd") > 0, 60, "the silent ones go when others come")


def too_many_were_refused(cluster: Cluster) -> None:
    wait_until(lambda: refused(cluster[0], "member") + refused(cluster[0], "rate") > 0, 60, "too many are refused")
    assert cluster[0].metric("p2pfs_connections") < 10 * CONNECTIONS_PER_MEMBER


def too_fast_were_refused(cluster: Cluster) -> None:
    wait_until(lambda: refused(cluster[0], "rate") > 0, 60, "those that come too fast are refused")


def spool_is_full(cluster: Cluster) -> None:
    """Until then, memory is still growing."""
    def has_spilled() -> bool:
        files = Path(f"/proc/{cluster[0].process.pid}/fd").iterdir()
        return any("/temp/#" in os.path.realpath(it) for it in files)

    wait_until(has_spilled, 60, "the spool moves bytes to nameless files")


def no_check(cluster: Cluster) -> None:
    pass


CHECKS: dict[str, Callable[[Cluster], None]] = {
    "trickle": idle_were_evicted, "handshakes": too_fast_were_refused, "knocks": too_fast_were_refused,
    "connections": too_many_were_refused, "crawl": too_many_were_refused, "ghosts": no_ghosts,
    "clocks": no_future_values, "readers": spool_is_full,
}


@pytest.mark.parametrize("attack", [name for name in ATTACKS if name != "pins"])
def test_node_serves_under_attack_and_leaks_nothing(cluster: Cluster, tmp_path: Path, attack: str) -> None:
    victim = cluster[0]
    store_and_get(cluster, tmp_path, 0)
    before, open_before = descriptors(victim), victim.metric("p2pfs_connections")
    running_before = greenlets(victim)
    with under_attack(attack, victim.address, victim.options["cluster.secret"]):
        store_and_get(cluster, tmp_path, 1)
        states = [node.states() for node in cluster]
        assert all(found[node.name] == "alive" for found in states for node in cluster), states
        CHECKS.get(attack, no_check)(cluster)
    for node in cluster:
        assert node.memory("VmHWM") < MAX_MEMORY
        assert node.metric("p2pfs_greenlet_failures_total") == 0, node.log()[-3000:]
    slack = MAX_UNAUTHENTICATED_PER_HOST // 4
    wait_until(lambda: victim.metric("p2pfs_connections") <= open_before + slack, 60, "the connections are over")
    wait_until(lambda: descriptors(victim) <= before + slack, 60, "the descriptors are closed")
    wait_until(lambda: greenlets(victim) <= running_before + slack, 60, "the greenlets are over")
    wait_until(lambda: victim.json("status", check=False)[0]["buffers_in_use"] == 0, 60, "the buffers are free")


def test_pin_flood_stops_at_max_pins(tmp_path: Path) -> None:
    with Cluster(tmp_path, 2, cluster__replicas="2", cluster__write_quorum="2", storage__max_pins="1500") as cluster:
        victim, other = cluster
        path = tmp_path / "mine"
        path.write_bytes(b"before all of it")
        victim.cli("store", str(path))
        with under_attack("pins", victim.address, victim.options["cluster.secret"]):
            wait_until(lambda: "the catalog is full" in victim.log(), 60, "it is full")
            done = victim.cli("store", "--name=new", str(path), check=False)
            assert done.returncode == errors.NoSpace.exit_code
            assert "max_pins" in done.stderr
            other.cli("get", "mine", "-o", str(tmp_path / "back"))
            victim.cli("rm", "mine")
            victim.cli("restore", "mine")
        assert (tmp_path / "back").read_bytes() == path.read_bytes()
        for node in cluster:
            status = node.json("status", check=False)[0]
            assert status["pins"] + status["tombstones"] <= 1500
            assert node.memory("VmHWM") < MAX_MEMORY
            assert node.metric("p2pfs_greenlet_failures_total") == 0
        assert any("nearly full" in reason for reason in victim.json("status", check=False)[0]["reasons"])


GARBAGE: dict[str, dict[str, Any]] = {
    "time beyond all floats": {"time_ms": 10**400}, "time before all time": {"time_ms": -1},
    "time of a word": {"time_ms": "now"}, "time of 9 million years": {"time_ms": 2**53 + 1},
    "no instance": {"instance": ""},
    "instance of a megabyte": {"instance": "0" * MIB}, "a name with escapes": {"name": "\x1b[2J"},
    "somebody else's id": {"id": "a" * 52}, "an id that is none": {"id": "../../etc"},
    "another protocol": {"version": "p2pfs/2" * 1000},
}


def test_garbage_in_hello_is_refused_and_others_are_served(tmp_path: Path) -> None:
    options = {"cluster__replicas": "2", "cluster__write_quorum": "2", "repair__sync_interval": "1s"}
    with Cluster(tmp_path, 2, **options) as cluster, FakeMember(tmp_path, cluster) as fake:
        overrides: dict[str, Any] = {}

        def hello(member: FakeMember, session: Session, line: Line) -> None:
            answer = {"version": wire.VERSION, "id": member.member.id, "instance": "0" * 16, "time_ms": 0}
            session.reply(wire.dump_json(answer | {"name": "fake", "runs": True} | overrides))

        fake.overrides["HELLO"] = hello
        for garbage in GARBAGE.values():
            overrides.clear()
            overrides.update(garbage)
            count = fake.requests["HELLO"]
            wait_until(lambda count=count: fake.requests["HELLO"] > count, 60, f"somebody says HELLO for {garbage}")
        store_and_get(cluster, tmp_path, 0)
        for node in cluster:
            assert node.metric("p2pfs_greenlet_failures_total") == 0, node.log()[-3000:]
            assert abs(max(row["clock_ahead_s"] for row in node.json("peers"))) < 2**44
            assert "Traceback" not in node.log()
