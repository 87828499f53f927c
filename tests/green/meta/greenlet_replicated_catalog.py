"""Catalog replication and anti-entropy under a virtual clock: network partitions, tombstones and long absences."""

from __future__ import annotations

import itertools
import json
import shutil
import sqlite3
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pfs import errors, green
from p2pfs.core.auth import rights
from p2pfs.core.ipld.cid import CID, RAW
from p2pfs.core.ipld.multihash import SHA2_256, multihash
from p2pfs.core.meta import hlc
from p2pfs.core.meta.pins import Key, Pin, partition_of, split_digests, supersedes
from p2pfs.core.protocol import wire
from p2pfs.core.swim.member import Member
from p2pfs.node.content.replicate_and_pin import publish_pins
from p2pfs.node.handlers.peers import catalog
from p2pfs.node.meta import anti_entropy, catalog_snapshot
from p2pfs.node.meta.anti_entropy import AntiEntropy, format_digests, parse_digests
from p2pfs.node.meta.replicated_catalog import ATTEMPTS, BATCH, PinResponse, ReplicatedCatalog
from p2pfs.node.pins.resolve_ref import Resolver
from p2pfs.store.meta.catalog import Catalog, Digests
from tests.green.world import fake_clock

DAY_S = 24 * 3600
TOMBSTONE_LIFE_S = 90 * DAY_S
ROOTS = [CID(RAW, multihash(SHA2_256, b"%d" % number)) for number in range(4)]


class FakeStream:
    """A streamed response."""

    def __init__(self, parts: list[bytes], result: bytes) -> None:
        self._parts = parts
        self.result = result

    def __iter__(self) -> Iterator[bytes]:
        return iter(self._parts)


class FakeConnection:
    """A fake connection that calls the other node's catalog directly."""

    sent = 0
    """Total number of records sent in BUCKET responses, by all connections."""

    def __init__(self, anti_entropy: AntiEntropy) -> None:
        self._anti_entropy = anti_entropy
        self._replicated_catalog = anti_entropy.replicated_catalog

    def request(self, verb: str, body: bytes = b"") -> bytes:
        if verb == "DIGESTS":
            return format_digests(self._replicated_catalog.run(self._replicated_catalog.catalog.digests))
        assert verb == "PIN" and len(body) <= wire.MAX_MESSAGE
        responses: list[bytes] = []
        services = SimpleNamespace(replicated_catalog=self._replicated_catalog, anti_entropy=self._anti_entropy)
        session = SimpleNamespace(body=lambda: body, peer=SimpleNamespace(id="caller"), reply=responses.append)
        catalog.pin(cast(Any, services), cast(Any, session), cast(Any, None))
        return responses[0]

    def stream(self, verb: str, number: int, body: bytes) -> FakeStream:
        assert verb == "BUCKET"
        records, caller_only = self._replicated_catalog.run(
            self._replicated_catalog.catalog.differences, number, split_digests(body)
        )
        FakeConnection.sent += len(records)
        return FakeStream(
            [wire.dump_json([record.to_wire() for record in records[start : start + BATCH]])
             for start in range(0, len(records), BATCH)],
            b"".join(caller_only),
        )


class FakeCluster:
    """The cluster as one node sees it."""

    membership = SimpleNamespace(me=SimpleNamespace(fault=""))
    is_undiscovered = False

    def __init__(self, world: World, id: str) -> None:
        self._world = world
        self.id = id

    @property
    def is_draining(self) -> bool:
        return self.id in self._world.draining

    def members(self) -> list[Member]:
        world = self._world
        return [
            Member(id, id, (), self._state(id), drains=id in world.draining)
            for id in world.nodes if id not in world.forgotten
        ]

    def _state(self, id: str) -> str:
        return "alive" if self._world.side[id] == self._world.side[self.id] else "dead"

    def dead_members(self) -> list[Member]:
        return [member for member in self.members() if member.state == "dead"]

    def live_peers(self) -> list[FakePeer]:
        apart = {self.id, *self._world.behind_firewalls}
        return [FakePeer(self._world, m) for m in self.members() if m.state == "alive" and m.id not in apart]


class FakePeer:
    """A fake peer."""

    def __init__(self, world: World, member: Member) -> None:
        self._world = world
        self.member = member
        self.clock_ahead_s = 0.0

    def call(self, pool: str, use: Callable[[FakeConnection], Any], wait_s: float = 10.0) -> Any:
        if self.member.id in self._world.silent:
            raise errors.Unreachable(f"{self.member.id} does not answer")
        return use(FakeConnection(self._world.anti_entropy[self.member.id]))

    def read_clock(self) -> None:
        self._world.clocks_read.append(self.member.id)


class World:
    """Several nodes on a network that can be partitioned in two. It starts out connected."""

    def __init__(self, folder: Path, size: int) -> None:
        self.folder = folder
        self.now_ms = 1_800_000_000_000
        self.side = {f"n{number}": 0 for number in range(size)}
        self.ahead_days = dict.fromkeys(self.side, 0)
        self.silent: set[str] = set()
        self.behind_firewalls: set[str] = set()
        self.draining: set[str] = set()
        self.forgotten: set[str] = set()
        self.clocks_read: list[str] = []
        self.nodes: dict[str, ReplicatedCatalog] = {}
        self.anti_entropy: dict[str, AntiEntropy] = {}
        for id in self.side:
            self._begin(id)

    def _begin(self, id: str) -> None:
        folder = self.folder / id
        folder.mkdir(exist_ok=True)
        catalog = Catalog(folder / "catalog.sqlite")
        catalog._db.execute("PRAGMA synchronous = OFF")
        view = cast(Any, FakeCluster(self, id))
        clock = fake_clock(lambda: self.now_ms + self.ahead_days[id] * DAY_S * 1000)
        self.nodes[id] = ReplicatedCatalog(catalog, view, folder / "catalog.jsonl", clock)
        self.anti_entropy[id] = AntiEntropy(self.nodes[id], view, folder, 30.0)

    def pass_days(self, days: float) -> None:
        self.now_ms += int(days * DAY_S * 1000)

    def partition(self, *ids: str) -> None:
        """Partition these nodes from the others. Without arguments, heal the partition."""
        self.side = {id: int(id in ids) for id in self.nodes}

    def write(self, id: str, number: int, *, removed: bool = False) -> Pin:
        """Write a pin at a node, which pushes it to the nodes that it can reach."""
        node = self.nodes[id]
        pin = Pin(ROOTS[number], "", 1, None, 1, 1, 1, node.stamp(), id, removed)
        node.publish([pin])
        return node.catalog.record(pin.key) or pin

    def compare(self, *pairs: str) -> None:
        """Sync each pair; "n0 n1" means that n0 syncs with n1."""
        for pair in pairs:
            one, other = pair.split()
            self.anti_entropy[one].sync_with(cast(Any, FakePeer(self, Member(other, other, ()))))

    def sync_all(self) -> None:
        """Sync every node with every other, twice, so that what a node learned last reaches its first partners."""
        for _ in range(2):
            for each in self.anti_entropy.values():
                each.sync_all()

    def sync_pairwise(self) -> None:
        """Sync all connected pairs one after another, advancing the clock between them."""
        for other, one in itertools.permutations(self.nodes, 2):
            self.pass_days(0.001)
            if self.side[one] == self.side[other]:
                self.compare(f"{one} {other}")

    def records(self, id: str) -> dict[Key, Pin]:
        return {pin.key: pin for number in range(256) for pin in self.nodes[id].catalog.bucket(number)}

    def live(self, id: str) -> set[int]:
        return {ROOTS.index(pin.cid) for pin in self.nodes[id].catalog.pins()}

    def restart(self, id: str) -> None:
        self._end(id)
        self._begin(id)

    def _end(self, id: str) -> None:
        self.anti_entropy[id].stop()
        self.nodes[id].stop()

    def restart_empty(self, id: str) -> None:
        self._end(id)
        shutil.rmtree(self.folder / id)
        self._begin(id)

    def close(self) -> None:
        for id in self.nodes:
            self._end(id)


@pytest.fixture
def world(tmp_path: Path) -> Iterator[World]:
    world = World(tmp_path, 3)
    yield world
    world.close()


def test_sync_exchanges_missing_records(world: World) -> None:
    world.partition("n0")
    world.write("n0", 0)
    world.write("n1", 1)
    world.partition()
    world.compare("n0 n1")
    assert world.live("n0") == world.live("n1") == {0, 1}
    assert world.live("n2") == {1}


def test_sync_skips_shared_records(world: World) -> None:
    for number in range(len(ROOTS)):
        world.write("n0", number)
    same_bucket = [
        name for name in map(str, range(5000)) if partition_of((ROOTS[0], name)) == partition_of((ROOTS[0], ""))
    ]
    pins = [Pin(ROOTS[0], name, 1, None, 1, 1, 1, world.nodes["n0"].stamp(), "n0") for name in same_bucket]
    for id in ("n0", "n1"):
        world.nodes[id].merge(pins[2:])
    world.nodes["n1"].merge(pins[:1])
    world.nodes["n0"].merge(pins[1:2])
    before = FakeConnection.sent
    world.compare("n0 n1")
    assert FakeConnection.sent - before == 1 and len(pins) > 10
    assert world.records("n0") == world.records("n1")


def resolver_on(world: World, id: str, objects: object) -> Resolver:
    return Resolver(cast(Any, SimpleNamespace(
        replicated_catalog=world.nodes[id], fetcher=None, anti_entropy=world.anti_entropy[id], objects=objects,
        config=SimpleNamespace(storage=SimpleNamespace(gc_grace=DAY_S)),
    )))


def test_unknown_name_triggers_sync(world: World) -> None:
    world.partition("n0")
    world.write("n0", 0)
    world.write("n1", 1)
    world.partition()
    world.silent = {"n2"}
    objects = SimpleNamespace(find=no_object, has_bucket=lambda name: False)
    names = resolver_on(world, "n1", objects)
    made = world.nodes["n0"].superseding([Pin(ROOTS[2], "photos", 1, "ab" * 32, 1, 1, 1, 1, "n0")])
    world.nodes["n0"].merge(made)
    assert names.find("photos").cid == names.find(f"sha256:{'ab' * 32}").cid == ROOTS[2]
    assert world.live("n1") == {0, 1, 2}
    seen = len(world.clocks_read)
    with pytest.raises(errors.NotFound):
        names.find("nothing")
    assert len(world.clocks_read) == seen + 2, "each of the others was asked once"


def test_removed_name_gives_restore_hint_during_grace(world: World) -> None:
    node = world.nodes["n0"]
    objects = SimpleNamespace(find=no_object, has_bucket=lambda name: False)
    names = resolver_on(world, "n0", objects)
    gone = [Pin(root, "my photos/2024", 1, None, 1, 1, 1, node.stamp(), "n0", removed=True) for root in ROOTS[:2]]
    node.merge(gone)
    removed_ms = world.now_ms
    date = time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(removed_ms / 1000 + DAY_S))
    for ref in ("my photos/2024", "my photos/2024/a/b.jpg"):
        with pytest.raises(errors.NotFound, match=f"until {date} .*: p2pfs-cli restore 'my photos/2024'$"):
            names.find(ref)
    for ref in ("my photos", "my photos/2025", "\ud800"):
        with pytest.raises(errors.NotFound, match="it is no CID"):
            names.find(ref)
    objects.has_bucket = lambda name: True
    with pytest.raises(errors.NotFound, match="p2pfs-cli restore"):
        names.find("my photos/2024")
    with pytest.raises(errors.NotFound, match="no such object"):
        names.find("my photos/2025")
    objects.has_bucket = lambda name: False
    world.now_ms += DAY_S * 1000 + 1000
    with pytest.raises(errors.NotFound, match="it is no CID"):
        names.find("my photos/2024")


def test_isolated_new_node_is_unready(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(FakeCluster, "is_undiscovered", True)
    monkeypatch.setattr(anti_entropy, "CATCH_UP_S", 0.01)
    with pytest.raises(errors.Unready, match="has not contacted any other member"):
        world.anti_entropy["n0"].catch_up()


def no_object(bucket: str, key: str) -> None:
    raise errors.NotFound(f"there is no bucket {bucket}")


def test_on_change_reports_each_record_once(world: World) -> None:
    changes: list[Pin] = []
    world.nodes["n1"].on_change = changes.extend
    pin = world.write("n0", 0)
    world.compare("n0 n1", "n1 n0")
    assert changes == [pin]


def test_sync_all_reports_unreachable_members(world: World) -> None:
    assert world.anti_entropy["n0"].sync_all() == {}
    assert sorted(world.clocks_read) == ["n1", "n2"], "whoever collects by age now knows their clocks"
    world.silent = {"n1"}
    assert world.anti_entropy["n0"].sync_all() == {"n1": "n1 does not answer"}
    world.partition("n2")
    assert world.anti_entropy["n0"].sync_all() == {"n1": "n1 does not answer", "n2": "it is dead"}
    world.behind_firewalls = {"n1"}
    assert world.anti_entropy["n0"].sync_all() == {"n1": "it cannot be reached", "n2": "it is dead"}


def test_last_writer_wins_after_partition(world: World) -> None:
    world.write("n0", 0)
    world.write("n0", 1)
    world.partition("n0")
    world.write("n0", 0, removed=True)
    world.write("n1", 1, removed=True)
    world.pass_days(1)
    world.write("n1", 0)
    world.write("n0", 1)
    world.partition()
    world.sync_all()
    assert world.live("n0") == world.live("n1") == world.live("n2") == {0, 1}


def test_purge_needs_age_and_all_members(world: World) -> None:
    world.write("n0", 0)
    world.write("n1", 0, removed=True)
    world.pass_days(89)
    assert world.anti_entropy["n0"].purge(TOMBSTONE_LIFE_S) == 0
    world.pass_days(2)
    world.partition("n2")
    assert world.anti_entropy["n0"].purge(TOMBSTONE_LIFE_S) == 0
    world.partition()
    world.silent = {"n2"}
    assert world.anti_entropy["n0"].purge(TOMBSTONE_LIFE_S) == 0
    world.silent = set()
    assert world.anti_entropy["n0"].purge(TOMBSTONE_LIFE_S) == 1
    world.compare("n0 n1", "n1 n0")
    assert world.records("n0") == {}
    assert world.anti_entropy["n1"].purge(TOMBSTONE_LIFE_S) == world.anti_entropy["n2"].purge(TOMBSTONE_LIFE_S) == 1
    assert len({tuple(node.catalog.digests().buckets) for node in world.nodes.values()}) == 1


def long_absence(world: World) -> None:
    """Make n2 absent and forgotten for longer than the tombstone lifetime. One pin is removed, and n2 stores one."""
    world.write("n0", 0)
    world.write("n0", 1)
    world.pass_days(1)
    world.sync_all()
    world.partition("n2")
    world.forgotten = {"n2"}
    world.pass_days(1)
    world.write("n1", 0, removed=True)
    world.write("n2", 2)
    world.pass_days(100)
    assert world.anti_entropy["n0"].purge(TOMBSTONE_LIFE_S) == world.anti_entropy["n1"].purge(TOMBSTONE_LIFE_S) == 1
    world.forgotten = set()
    world.partition()


@pytest.mark.parametrize("first", ["n2 n0", "n0 n2"])
def test_long_absence_resurrects_nothing_and_keeps_new_pins(
    world: World, first: str, caplog: pytest.LogCaptureFixture
) -> None:
    long_absence(world)
    world.restart("n2")
    world.compare(first)
    assert world.live("n0") == {1, 2}
    world.sync_all()
    assert world.live("n0") == world.live("n1") == world.live("n2") == {1, 2}
    (dropped,) = (world.folder / "n2").glob("catalog-dropped-*.jsonl")
    assert [json.loads(line)["cid"] for line in dropped.read_text().splitlines()[1:]] == [str(ROOTS[0])]
    assert str(dropped) in caplog.text
    for each in world.anti_entropy.values():
        each.purge(TOMBSTONE_LIFE_S)
    world.sync_all()
    assert world.live("n0") == world.live("n1") == world.live("n2") == {1, 2}


def test_recreated_pin_survives_long_absence(world: World) -> None:
    long_absence(world)
    world.write("n2", 0)
    world.partition()
    world.sync_all()
    assert world.live("n0") == world.live("n1") == world.live("n2") == {0, 1, 2}


def test_two_absent_nodes_do_not_resurrect_a_pin(tmp_path: Path) -> None:
    world = World(tmp_path, 4)
    world.write("n0", 0)
    world.pass_days(1)
    world.sync_all()
    world.partition("n2", "n3")
    world.forgotten = {"n2", "n3"}
    world.pass_days(1)
    world.write("n0", 0, removed=True)
    world.pass_days(100)
    world.anti_entropy["n0"].purge(TOMBSTONE_LIFE_S)
    world.anti_entropy["n1"].purge(TOMBSTONE_LIFE_S)
    world.forgotten = set()
    world.compare("n2 n3", "n3 n2")
    world.partition()
    world.compare("n2 n0", "n3 n2", "n2 n3", "n2 n0", "n3 n0")
    world.sync_all()
    assert [world.live(id) for id in world.nodes] == [set()] * 4
    world.close()


def test_long_cluster_downtime_loses_nothing(world: World) -> None:
    for number in range(3):
        world.write(f"n{number}", number)
    world.write("n1", 1, removed=True)
    world.pass_days(1)
    world.sync_all()
    world.pass_days(1000)
    for id in world.nodes:
        world.restart(id)
    world.anti_entropy["n0"].sync_all()
    assert world.anti_entropy["n0"].purge(TOMBSTONE_LIFE_S) == 1
    world.write("n2", 3)
    world.sync_all()
    assert world.live("n0") == world.live("n1") == world.live("n2") == {0, 2, 3}
    assert not list(world.folder.glob("*/catalog-dropped-*"))


@pytest.mark.parametrize("restarted", [False, True])
def test_a_cluster_whose_clocks_were_all_ahead_for_a_while_loses_no_pin(world: World, restarted: bool) -> None:
    """The nodes sync and purge tombstones at a time that is still in the future. Then n0 misses a pin."""
    world.write("n0", 0)
    world.write("n0", 0, removed=True)
    world.pass_days(365)
    world.sync_pairwise()
    assert [each.purge(TOMBSTONE_LIFE_S) for each in world.anti_entropy.values()] == [1, 1, 1]
    world.pass_days(-364)
    world.sync_all()
    if restarted:
        for id in world.nodes:
            world.restart(id)
    world.partition("n0")
    world.write("n1", 1)
    world.pass_days(0.1)
    world.partition()
    world.compare("n1 n0", "n0 n2")
    world.sync_all()
    assert [world.live(id) for id in world.nodes] == [{1}] * 3
    assert not list(world.folder.glob("*/catalog-dropped-*"))


def test_corrupt_catalog_is_rebuilt_online(
    world: World,
) -> None:
    world.write("n0", 0)
    node = world.nodes["n0"]
    broken = sqlite3.DatabaseError("database disk image is malformed")
    broken.sqlite_errorcode = sqlite3.SQLITE_CORRUPT

    class Broken:
        def execute(self, *args: object) -> None:
            raise broken

        close = node.catalog._db.close

    node.catalog._db = cast(Any, Broken())
    assert [pin.cid for pin in node.run(node.catalog.pins)] == [ROOTS[0]]
    assert node.catalog.quarantined is not None
    assert world.anti_entropy["n0"]._scheduled == {"n1", "n2"}
    world.write("n0", 1)
    assert world.live("n0") == world.live("n1") == {0, 1}


def store(world: World, id: str, quorum: int, pin: Pin | None = None) -> None:
    """Create the pin of a store whose blocks are already written."""
    node = world.nodes[id]
    pin = pin or Pin(ROOTS[0], "", 1, None, 1, 1, 1, node.stamp(), id)
    cluster = SimpleNamespace(names=", ".join, is_draining=id in world.draining)
    ingest = SimpleNamespace(commit=lambda: None, coding=None, quorum=quorum, recheck=bool)
    publish_pins(
        cast(Any, SimpleNamespace(replicated_catalog=node, cluster=cluster)), cast(Any, ingest), [pin],
        rights.MEMBER_RIGHTS
    )


@pytest.mark.parametrize("when", ["before", "meanwhile", "after"])
def test_failed_store_keeps_pin_acknowledged_elsewhere(
    world: World, monkeypatch: pytest.MonkeyPatch, when: str
) -> None:
    """The same content is stored under the same name, while n0 is partitioned and unaware of the others' pin."""
    node = world.nodes["n0"]
    publish = node.publish

    def take_long(records: list[Pin], quorum: int | None = None) -> list[str]:
        holders = publish(records, quorum)
        world.now_ms += 5000
        if when == "meanwhile":
            store(world, "n1", 2)
            world.now_ms += 5000
        return holders

    monkeypatch.setattr(node, "publish", take_long)
    world.partition("n0")
    if when == "before":
        store(world, "n1", 2)
        world.now_ms += 5000
    with pytest.raises(errors.TooFewNodes, match="0 of the 1 other nodes needed"):
        store(world, "n0", 2)
    assert world.records("n0") == {}
    if when == "after":
        store(world, "n1", 2)
    world.partition()
    world.sync_all()
    assert [world.live(id) for id in world.nodes] == [{0}] * 3


def test_draining_node_does_not_count_for_quorum(world: World) -> None:
    world.draining = {"n0"}
    store(world, "n1", 2)
    with pytest.raises(errors.TooFewNodes, match="2 of the 3 other nodes"):
        store(world, "n0", 3)
    store(world, "n0", 2)
    world.partition("n2")
    for id, needed in (("n1", 1), ("n0", 2)):
        with pytest.raises(errors.TooFewNodes, match=f"of the {needed} other nodes needed"):
            store(world, id, 2)


def test_failed_store_names_nodes_that_keep_the_pin(world: World) -> None:
    world.partition("n2")
    world.write("n2", 0)
    with pytest.raises(errors.TooFewNodes, match=r"1 of the 2 other nodes needed took its pin \(n1: it stays there\)"):
        store(world, "n0", 3)
    assert (world.live("n0"), world.live("n1")) == (set(), {0})
    world.partition()
    world.sync_all()
    assert [world.live(id) for id in world.nodes] == [{0}] * 3
    store(world, "n0", 3)


@pytest.mark.parametrize("late", [False, True])
def test_store_supersedes_tombstone_from_fast_clock(
    world: World, monkeypatch: pytest.MonkeyPatch, late: bool
) -> None:
    """n1 removes the pin while n0 is partitioned, and n0 stores it again before the two have synced."""
    world.write("n0", 0)
    world.partition("n0")
    world.now_ms += 5000
    world.write("n1", 0, removed=True)
    world.now_ms -= 4000
    world.partition("n0", "n1")
    call, merge, merged = FakePeer.call, world.nodes["n0"].merge, green.Event()

    def call_late(link: FakePeer, *args: Any) -> Any:
        assert not late or link.member.id != "n1" or merged.wait(30)
        return call(link, *args)

    def merge_and_signal(records: list[Pin]) -> list[Pin]:
        changed = merge(records)
        merged.set()
        return changed

    monkeypatch.setattr(FakePeer, "call", call_late)
    monkeypatch.setattr(world.nodes["n0"], "merge", merge_and_signal)
    world.partition()
    if late:
        world.restart_empty("n2")  # n2 has no tombstone either, and completes the quorum before n1 responds
    store(world, "n0", 2)
    world.sync_all()
    assert [world.live(id) for id in world.nodes] == [{0}] * 3


def test_slowly_stored_pin_is_not_dropped(world: World) -> None:
    """n1 syncs with n0 after the pin was stamped but before it is published. Then n1 forgets the other nodes."""
    node = world.nodes["n0"]
    early = Pin(ROOTS[0], "", 1, None, 1, 1, 1, node.stamp(), "n0")
    world.write("n1", 1)
    world.write("n1", 1, removed=True)
    world.now_ms += 300_000
    world.sync_all()
    world.partition("n1")
    store(world, "n0", 2, early)
    world.forgotten = {"n0", "n2"}
    world.pass_days(100)
    assert world.anti_entropy["n1"].purge(TOMBSTONE_LIFE_S) == 1
    world.forgotten = set()
    world.partition()
    world.sync_all()
    assert [world.live(id) for id in world.nodes] == [{0}] * 3


def test_removal_applies_locally_while_a_peer_hangs(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    world.write("n0", 0)
    hung, holds = green.Event(), green.Event()
    monkeypatch.setattr(FakePeer, "call", lambda *_: hung.wait(30))
    monkeypatch.setattr(world.nodes["n0"], "on_change", lambda _: holds.set())
    group = green.Group("rm")
    removal = group.spawn("rm", lambda: world.write("n0", 0, removed=True))
    assert holds.wait(5.0)
    assert not world.live("n0") and not removal.dead
    group.close()
    hung.set()


def test_publish_retries_are_limited(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    seen: list[int] = []
    merge = world.nodes["n1"].merge

    def remove_first(records: list[Pin]) -> list[Pin]:
        seen.extend(pin.stamp for pin in records)
        merge([pin._replace(removed=True, stamp=pin.stamp + 5, origin="n1") for pin in records])
        return merge(records)

    monkeypatch.setattr(world.nodes["n1"], "merge", remove_first)
    store(world, "n0", 2)
    assert seen == [seen[0] + 6 * number for number in range(ATTEMPTS)]
    assert world.live("n0") == world.live("n2") == {0}


@pytest.mark.parametrize("stamp", [-1, 2**63, "1", 1.5, None])
def test_invalid_outranked_by_is_rejected(stamp: object) -> None:
    with pytest.raises(errors.ProtocolError, match="outranked_by"):
        wire.decode_body(PinResponse, wire.dump_json({"outranked_by": stamp}))


STEPS = st.lists(
    st.one_of(
        st.tuples(st.just("write"), st.integers(0, 2), st.integers(0, 3), st.booleans()),
        st.tuples(st.just("compare"), st.integers(0, 2), st.integers(0, 2)),
        st.tuples(st.just("cut"), st.integers(0, 2)),
        st.tuples(st.just("heal")),
        st.tuples(st.just("wait"), st.sampled_from([0.001, 1, 40, 100])),
        st.tuples(st.just("purge"), st.integers(0, 2)),
    ),
    max_size=25,
)


@pytest.mark.trouble
@given(STEPS)
@settings(max_examples=40)
def test_catalogs_converge_on_the_latest_write(
    tmp_path_factory: pytest.TempPathFactory, steps: list[tuple[Any, ...]]
) -> None:
    world = World(tmp_path_factory.mktemp("world"), 3)
    latest: dict[Key, Pin] = {}
    for verb, *args in steps:
        if verb == "write":
            pin = world.write(f"n{args[0]}", args[1], removed=args[2])
            if pin.key not in latest or supersedes(pin, latest[pin.key]):
                latest[pin.key] = pin
        elif verb == "compare" and args[0] != args[1]:
            if world.side[f"n{args[0]}"] == world.side[f"n{args[1]}"]:
                world.compare(f"n{args[0]} n{args[1]}")
        elif verb == "cut":
            world.partition(f"n{args[0]}")
        elif verb == "heal":
            world.partition()
        elif verb == "wait":
            world.pass_days(args[0])
        elif verb == "purge":
            world.anti_entropy[f"n{args[0]}"].purge(TOMBSTONE_LIFE_S)
    world.partition()
    world.sync_all()
    expected = {ROOTS.index(pin.cid) for pin in latest.values() if not pin.removed}
    assert [world.live(id) for id in world.nodes] == [expected] * 3
    world.close()


def test_new_node_does_not_resurrect_pins_of_unknown_member(world: World) -> None:
    for first in ("n1 n2", "n2 n1"):
        assert newcomer(world, first) == [set()] * 3


def newcomer(world: World, first: str) -> list[set[int]]:
    """n1 joins while n2 is absent, and is the first node that n2 syncs with. Returns each node's live pins."""
    for number in range(3):
        world.restart_empty(f"n{number}")
    world.partition("n1")
    world.forgotten = {"n1"}
    world.write("n0", 0)
    world.pass_days(1)
    world.compare("n0 n2", "n2 n0")
    world.partition("n2")
    world.forgotten = {"n2"}
    world.pass_days(1)
    world.compare("n0 n1", "n1 n0")
    world.write("n0", 0, removed=True)
    world.pass_days(100)
    assert [world.anti_entropy[id].purge(TOMBSTONE_LIFE_S) for id in ("n0", "n1")] == [1, 1]
    world.forgotten = set()
    world.partition()
    world.compare(first, "n0 n1", "n2 n0")
    world.sync_all()
    return [world.live(id) for id in world.nodes]


def test_pin_from_never_contacted_node_is_kept(tmp_path: Path) -> None:
    """n3 writes while isolated, before n0 and n2 sync. Later n2 gets the pin from n3, and n0 has never seen it."""
    world = World(tmp_path, 4)
    world.partition("n3")
    world.write("n3", 0)
    world.pass_days(1)
    world.compare("n0 n2", "n2 n0", "n0 n1", "n1 n0")
    world.write("n0", 1)
    world.write("n0", 1, removed=True)
    world.partition("n2", "n3")
    world.forgotten = {"n2", "n3"}
    world.compare("n2 n3", "n3 n2")
    world.pass_days(100)
    assert world.anti_entropy["n0"].purge(TOMBSTONE_LIFE_S) == world.anti_entropy["n1"].purge(TOMBSTONE_LIFE_S) == 1
    world.forgotten = set()
    world.partition()
    world.compare("n2 n0", "n0 n2", "n1 n2", "n2 n1")
    world.sync_all()
    assert [world.live(id) for id in world.nodes] == [{0}] * 4
    world.close()


FORGET_STEPS = st.lists(
    st.one_of(
        st.tuples(st.just("write"), st.integers(0, 3), st.integers(0, 3), st.booleans()),
        st.tuples(st.just("compare"), st.integers(0, 3), st.integers(0, 3)),
        st.tuples(st.just("strike"), st.sets(st.integers(0, 3), min_size=1, max_size=3)),
        st.tuples(st.just("heal")),
        st.tuples(st.just("wait"), st.sampled_from([0.001, 1, 40, 100])),
        st.tuples(st.just("purge")),
        st.tuples(st.just("ahead"), st.sampled_from([1, 100, 400])),
    ),
    max_size=30,
)


@pytest.mark.trouble
@given(FORGET_STEPS)
@settings(max_examples=40)
def test_forgotten_members_return_without_losing_pins(
    tmp_path_factory: pytest.TempPathFactory, steps: list[tuple[Any, ...]]
) -> None:
    """Live pins survive, although removed pins may reappear from members that were forgotten during a purge.

    All clocks may also run ahead for a while, with no writes, and then be corrected.
    """
    world = World(tmp_path_factory.mktemp("world"), 4)
    try:
        expected = {ROOTS.index(pin.cid) for pin in play(world, steps).values() if not pin.removed}
        world.partition()
        world.sync_all()
        live = [world.live(id) for id in world.nodes]
        assert live == [live[0]] * 4
        assert live[0] >= expected
    finally:
        world.close()


def play(world: World, steps: list[tuple[Any, ...]]) -> dict[Key, Pin]:
    """Run the steps, and return the latest record written for each key."""
    latest: dict[Key, Pin] = {}
    for verb, *args in steps:
        if verb == "write":
            pin = world.write(f"n{args[0]}", args[1], removed=args[2])
            latest[pin.key] = pin if pin.key not in latest or supersedes(pin, latest[pin.key]) else latest[pin.key]
        elif verb == "compare" and args[0] != args[1] and world.side[f"n{args[0]}"] == world.side[f"n{args[1]}"]:
            world.compare(f"n{args[0]} n{args[1]}")
        elif verb == "strike":
            world.partition(*(f"n{number}" for number in args[0]))
        elif verb == "heal":
            world.partition()
        elif verb == "wait":
            world.pass_days(args[0])
        elif verb == "purge":
            purge_all(world)
        elif verb == "ahead":
            world.pass_days(args[0])
            purge_all(world)
            world.sync_pairwise()
            world.pass_days(-args[0])
            world.sync_pairwise()
    return latest


def purge_all(world: World) -> None:
    """Purge on every node, with each side of the partition having forgotten the other."""
    for id, each in world.anti_entropy.items():
        world.forgotten = {other for other in world.nodes if world.side[other] != world.side[id]}
        each.purge(TOMBSTONE_LIFE_S)
    world.forgotten = set()


def test_digests_round_trip_with_purge_time() -> None:
    digests = Digests(list(range(256)), 1_800_000_000_000)
    assert parse_digests(format_digests(digests)) == digests
    good = format_digests(digests)
    for bad in (b"", good[:-14], good + b"x", good.replace(b"\n", b"\ng", 1), good + b"\n", good[33:], good + b"0" * 9):
        with pytest.raises(errors.ProtocolError):
            parse_digests(bad)


def test_dropped_pin_gets_the_next_stamp(world: World) -> None:
    long_absence(world)
    old = world.records("n2")[ROOTS[0], ""]
    world.compare("n2 n0")
    new = world.records("n2")[ROOTS[0], ""]
    assert new.removed
    assert new.stamp == old.stamp + 1
    assert hlc.ms_of(new.stamp) == hlc.ms_of(old.stamp)


def test_peer_rejecting_future_stamp_does_not_count_for_quorum(world: World) -> None:
    world.ahead_days["n0"] = 2
    node = world.nodes["n0"]
    assert node.publish([Pin(ROOTS[0], "", 1, None, 1, 1, 1, node.stamp(), "n0")]) == ["n0"]
    assert world.live("n1") == set()


def test_write_is_refused_when_stamps_are_far_ahead(world: World) -> None:
    world.ahead_days["n0"] = 2
    world.write("n0", 0)
    world.ahead_days["n0"] = 0
    with pytest.raises(errors.Refused, match="future"):
        world.write("n0", 1)
    assert world.live("n0") == {0}


# --- full catalogs, and members that send too much ---------------------------------------------------

def named_pins(count: int, start: int = 0, **fields: Any) -> list[Pin]:
    return [
        Pin(ROOTS[0], f"name-{number}", 1, None, 1, 1, 1, hlc.stamp_of(1_800_000_000_000) + number, "evil")
        ._replace(**fields) for number in range(start, start + count)
    ]


@pytest.mark.trouble
def test_large_publish_is_split_into_batches(world: World) -> None:
    records = [pin._replace(name=f"{'n' * 1000}-{pin.name}") for pin in named_pins(1000)]
    assert sorted(world.nodes["n0"].publish(records)) == ["n0", "n1", "n2"]
    assert len(world.records("n1")) == 1000


def test_full_catalog_refuses_pins_but_accepts_removals(world: World) -> None:
    one, other = world.nodes["n0"], world.nodes["n1"]
    one.catalog.max_records = 3
    one.merge(named_pins(10))
    assert one.run(one.catalog.counts) == (3, 0)
    for call in (one.check_space, lambda: one.publish(named_pins(1, 50))):
        with pytest.raises(errors.NoSpace, match=r"full with 3 records; see \[storage\] max_pins"):
            call()
    assert "n0" in one.publish(one.superseding([named_pins(1)[0]._replace(removed=True, origin="n0")]))
    assert one.run(one.catalog.counts) == (2, 1)
    other.check_space()
    assert "n0" not in other.publish(named_pins(1, 60)), "who has no room does not count as a holder"
    one.catalog.max_records = 5
    one.check_space()


def test_sync_aborts_after_too_many_rejections(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(anti_entropy, "MAX_REJECTED", 100)
    monkeypatch.setattr(catalog_snapshot, "MAX_FAILURES", 0)  # use anti-entropy alone
    one, evil = world.nodes["n0"], world.nodes["n1"]
    one.catalog.max_records = 10
    evil.merge(named_pins(3000))
    before = FakeConnection.sent
    with pytest.raises(errors.NoSpace, match="full"):
        world.compare("n0 n1")
    assert FakeConnection.sent - before < 1000
    assert one.run(one.catalog.counts) == (10, 0)


def test_full_catalog_is_not_in_sync(world: World) -> None:
    one, other = world.nodes["n0"], world.nodes["n1"]
    other.merge(named_pins(5))
    one.catalog.max_records = 3
    for _ in range(2):
        failures = world.anti_entropy["n0"].sync_all()
        assert failures["n1"] == "the catalog is full with 3 records; see [storage] max_pins on this node"
        assert world.anti_entropy["n1"].sync_all() == {"n0": "its catalog is full; see [storage] max_pins there"}
    assert (
        world.anti_entropy["n0"].watermarks.direct_ms("n1") == world.anti_entropy["n1"].watermarks.direct_ms("n0") == 0
    )
    assert one.run(one.catalog.counts) == (3, 0)
    one.catalog.max_records = 5
    assert world.anti_entropy["n1"].sync_all() == {}
    assert world.anti_entropy["n0"].sync_all() == {}
    assert world.records("n0") == world.records("n1")


def test_rejected_stamp_leaves_both_out_of_sync(world: World) -> None:
    one, other = world.nodes["n0"], world.nodes["n1"]
    ahead = named_pins(1, stamp=hlc.stamp_of(world.now_ms + 2 * DAY_S * 1000))
    other.run(other.catalog.merge, ahead + named_pins(2, 5))
    assert "over a day in the future" in world.anti_entropy["n0"].sync_all()["n1"]
    assert "a timestamp so far in the future" in world.anti_entropy["n1"].sync_all()["n0"]
    assert (
        world.anti_entropy["n0"].watermarks.direct_ms("n1") == world.anti_entropy["n1"].watermarks.direct_ms("n0") == 0
    )
    assert one.run(one.catalog.counts) == (2, 0), "the others came"
    world.pass_days(2)
    assert world.anti_entropy["n0"].sync_all() == {}


def test_pin_rejected_by_full_catalog_is_not_dropped(world: World) -> None:
    for id in ("n0", "n2"):
        world.nodes[id].catalog.max_records = 1
        world.nodes[id].merge(named_pins(1, removed=True))
    world.nodes["n1"].merge(named_pins(1, 7))
    world.pass_days(1)
    world.sync_all()
    world.partition("n1")
    world.forgotten = {"n1"}
    world.pass_days(100)
    assert world.anti_entropy["n0"].purge(TOMBSTONE_LIFE_S) == world.anti_entropy["n2"].purge(TOMBSTONE_LIFE_S) == 1
    world.forgotten = set()
    world.partition()
    world.sync_all()
    assert [world.records(id)[ROOTS[0], "name-7"].removed for id in world.nodes] == [False] * 3


def test_full_catalogs_can_purge_old_tombstones(world: World) -> None:
    for number, id in enumerate(world.nodes):
        world.nodes[id].catalog.max_records = 3
        world.nodes[id].merge(named_pins(3, 10 * number, removed=True))
    assert len(world.anti_entropy["n0"].sync_all()) == 2, "a tombstone may stand for blocks that can be restored"
    assert world.anti_entropy["n0"].sync_all(world.now_ms + 1) == {}
    world.pass_days(100)
    world.nodes["n0"].catalog.max_records = 4
    world.nodes["n0"].merge(named_pins(1, 90, removed=True, stamp=hlc.stamp_of(world.now_ms)))
    assert [each.purge(TOMBSTONE_LIFE_S) for each in world.anti_entropy.values()] == [3, 3, 3]
    assert world.anti_entropy["n0"].sync_all() == {}
    assert {*world.records("n0")} == {*world.records("n1")} == {(ROOTS[0], "name-90")}


def test_purged_tombstones_do_not_fail_a_sync(world: World) -> None:
    pin = world.write("n0", 0)
    gone = pin._replace(removed=True, stamp=pin.stamp + 1)
    for node in world.nodes.values():
        node.merge([gone])
    world.sync_all()
    world.pass_days(100)
    assert world.anti_entropy["n1"].purge(TOMBSTONE_LIFE_S) == 1
    for id in ("n0", "n1"):
        assert world.anti_entropy[id].sync_all() == {}
    node = world.nodes["n1"]
    assert node.merge([gone]) == []
    assert node.count_rejected([gone]) == 0, "if it lets go of them after the caller has read its digests"


def test_oversized_partition_aborts_sync(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(catalog_snapshot, "MAX_FAILURES", 0)  # use anti-entropy alone
    monkeypatch.setattr(anti_entropy, "BUCKET_BYTES", 1000)
    world.nodes["n1"].merge(named_pins(3000))
    with pytest.raises(errors.TooBig, match="over 1000 bytes of records in catalog partition"):
        world.compare("n0 n1")


def test_endless_partition_times_out(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    class Trickle(FakeStream):
        def __iter__(self) -> Iterator[bytes]:
            while True:
                green.sleep(0.1)
                yield b"[]"

    monkeypatch.setattr(anti_entropy, "COMPARE_S", 0.3)
    monkeypatch.setattr(FakeConnection, "stream", lambda *_, body: Trickle([], b""))
    world.nodes["n1"].merge(named_pins(1))
    with green.deadline(30, "the comparison"), pytest.raises(errors.DeadlinePassed, match="syncing catalog"):
        world.compare("n0 n1")


@pytest.mark.parametrize("field", ["size", "blocks"])
def test_unparsable_record_is_not_published(world: World, field: str) -> None:
    with pytest.raises(errors.ProtocolError, match=f"{field} cannot be 9007199254740992"):
        world.nodes["n0"].publish([named_pins(1)[0]._replace(**{field: 2**53})])
    assert world.records("n0") == {}
    world.compare("n0 n1", "n1 n0")


@pytest.mark.parametrize("removed", [False, True])
def test_new_write_supersedes_future_record(world: World, removed: bool) -> None:
    """The record is within the tolerated day. No clock follows it so far that other nodes reject its stamps."""
    one = world.nodes["n0"]
    ahead = hlc.stamp_of(world.now_ms + hlc.MAX_AHEAD_MS - 1)
    one.merge(named_pins(1, stamp=ahead, removed=removed))
    for peer in world.nodes.values():
        peer.now_ms = lambda: world.now_ms - 30 * 60_000
    one.now_ms = lambda: world.now_ms
    mine = one.superseding([named_pins(1, stamp=one.stamp(), origin="n0", removed=not removed)[0]])
    assert mine[0].stamp == ahead + 1
    new = named_pins(1, 7, stamp=one.stamp(), origin="n0")
    assert set(one.publish(new)) == set(world.nodes)


def test_garbage_stamps_are_refused_and_move_no_clock(world: World) -> None:
    one = world.nodes["n0"]
    assert (
        one.merge(named_pins(1, stamp=hlc.MAX_STAMP) + named_pins(1, 1, stamp=hlc.stamp_of(world.now_ms) + (1 << 60)))
        == []
    )
    assert one.merge(named_pins(1, 2, stamp=0)) == named_pins(1, 2, stamp=0)
    assert hlc.ms_of(one.stamp()) - world.now_ms < 1000
