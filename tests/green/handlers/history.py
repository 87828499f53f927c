"""Simulates a cluster of real catalogs on a virtual clock, with user operations, faults and invariant checks.

Nothing runs concurrently: RPCs are function calls, and the catalog thread's jobs run inline. So a history is
deterministic.
"""

from __future__ import annotations

import json
import sqlite3
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple, cast

from p2pfs import errors, green
from p2pfs.core.auth import rights
from p2pfs.core.ipld.cid import CID, RAW
from p2pfs.core.ipld.multihash import SHA2_256, multihash
from p2pfs.core.meta import hlc
from p2pfs.core.meta.pins import Key, Pin
from p2pfs.core.raft.status import RaftStatus
from p2pfs.core.swim.member import Member
from p2pfs.node.buckets.bucket_objects import Objects
from p2pfs.node.content.replicate_and_pin import publish_pins
from p2pfs.node.handlers.peers import catalog
from p2pfs.node.handlers.pins import remove_and_restore
from p2pfs.node.meta import pin_versions
from p2pfs.node.meta.anti_entropy import AntiEntropy
from p2pfs.node.meta.replicated_catalog import ReplicatedCatalog
from p2pfs.node.node import Node
from p2pfs.node.pins import find_removed
from p2pfs.node.repair.garbage_collection import GarbageCollector
from p2pfs.store.meta.catalog import MAX_RECORDS
from tests.green.world import fake_clock

DAY_S = 24 * 3600
TOMBSTONE_TTL_S = 90 * DAY_S
START_MS = 1_800_000_000_000
ROOTS = [CID(RAW, multihash(SHA2_256, b"%d" % number)) for number in range(2)]
NAMES = ["", "a"]


class InlinePool:
    """Replaces a native thread pool."""

    def run(self, fn: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Run the job in the caller."""
        return fn(*args, **kwargs)

    def close(self) -> None:
        """Do nothing, since there is no thread to stop."""


class FakeSession:
    """A fake session that gives a handler its request and records the response."""

    peer = SimpleNamespace(id="caller")

    def __init__(self, body: bytes = b"") -> None:
        self._body = body
        self.parts: list[bytes] = []
        self.result = b""

    def body(self) -> bytes:
        """Return the request body."""
        return self._body

    def part(self, *pieces: bytes) -> None:
        """Record a part of the response."""
        self.parts.append(b"".join(pieces))

    def reply(self, result: bytes = b"") -> None:
        """Record the end of the response."""
        self.result = result

    def __iter__(self) -> Iterator[bytes]:
        return iter(self.parts)


VERBS = {
    "PIN": catalog.pin, "DIGESTS": catalog.digests, "BUCKET": catalog.partition,
    "CATALOG": catalog.catalog_page,
}


class SimConnection:
    """A simulated connection from one node to another."""

    def __init__(self, history: History, one: str, other: str) -> None:
        self._history, self._source, self._target = history, one, other

    def stream(self, verb: str, *args: int, body: bytes = b"") -> FakeSession:
        """Mimic `Connection.stream`."""
        history, pair = self._history, (self._source, self._target)
        history.interrupt()
        if not history.can_reach(*pair):
            raise errors.Unreachable(f"{self._target} does not answer")
        session = FakeSession(body)
        if verb == "HEALTH":
            lacks = history.nodes[self._target].catalog.lacks_records()
            session.reply(json.dumps({"lacks_records": lacks}).encode())
        else:
            VERBS[verb](history.services[self._target], cast(Any, session), cast(Any, SimpleNamespace(args=args)))
        history.interrupt()
        if pair in history.responses_lost:
            raise errors.Unreachable(f"the answer of {self._target} was lost")
        if verb == "PIN" and body != b"[]":
            for op in history.in_flight:
                if op.node == self._source:
                    op.responders.add(self._target)
        return session

    def request(self, verb: str, *args: int, body: bytes = b"") -> bytes:
        """Mimic `Connection.request`."""
        return self.stream(verb, *args, body=body).result


class SimPeer:
    """A simulated peer of one node."""

    def __init__(self, history: History, one: str, member: Member) -> None:
        self._history, self._source, self.member = history, one, member

    @property
    def clock_ahead_s(self) -> float:
        """Its clock minus ours."""
        ahead = self._history.ahead_ms
        return (ahead[self.member.id] - ahead[self._source]) / 1000

    def read_clock(self) -> None:
        """Do nothing, since the offset is always current."""

    def call(self, pool: str, use: Callable[[Any], Any], wait_s: float = 10.0) -> Any:
        """Mimic `PeerClient.call`."""
        if self.member.id in self._history.slow:
            green.sleep(0.001)
        return use(SimConnection(self._history, self._source, self.member.id))


class SimCluster:
    """The cluster as one node sees it."""

    has_gossiped, is_undiscovered = True, False
    membership = SimpleNamespace(unconfirmed=list, rejected_rows=0, me=SimpleNamespace(fault=""))

    def __init__(self, history: History, id: str) -> None:
        self._history, self.id = history, id

    @property
    def is_draining(self) -> bool:
        """Whether this node is draining."""
        return self.id in self._history.draining

    def members(self) -> list[Member]:
        """Return all members that this node has not forgotten."""
        history = self._history
        alive = {id: history.side[id] == history.side[self.id] for id in history.ids}
        return [
            Member(id, id, (), "alive" if alive[id] else "dead", drains=id in history.draining)
            for id in history.ids if alive[id] or id not in history.forgotten[self.id]
        ]

    def dead_members(self) -> list[Member]:
        """Return the dead members."""
        return [member for member in self.members() if member.state == "dead"]

    def live_peers(self) -> list[Any]:
        """Return the other live members."""
        return [
            SimPeer(self._history, self.id, it) for it in self.members() if it.state == "alive" and it.id != self.id
        ]

    def quorum(self, replicas: int) -> int:
        """Mimic `Cluster.quorum`."""
        return max(1, min(replicas, sum(not member.drains for member in self.members())))

    def names(self, ids: list[str]) -> str:
        """Join the ids for display."""
        return ", ".join(ids)


class Operation:
    """A store or a removal of some keys."""

    def __init__(self, node: str, begin: int) -> None:
        self.node, self.begin = node, begin
        self.end = begin
        self.keys: set[Key] = set()
        self.expires: dict[Key, int | None] = {}
        self.is_acked = False
        """Whether it was acknowledged."""
        self.responders: set[str] = {node}
        """The nodes that responded to its records."""
        self.quorum = 1
        self.lost: set[str] = set()
        """The nodes that have lost their whole catalog since, before the records reached every node."""
        self.ambiguous: set[Key] = set()
        """The keys for which clock skew leaves the order of this and a conflicting operation undefined."""


class CorruptDb(NamedTuple):
    """Replaces the connection to a corrupt database."""

    close: Callable[[], None]

    def execute(self, *args: object) -> None:
        """Raise the error that SQLite reports for corruption."""
        broken = sqlite3.DatabaseError("database disk image is malformed")
        broken.sqlite_errorcode = sqlite3.SQLITE_CORRUPT
        raise broken


class History:
    """A simulated cluster and the record of all operations on it."""

    def __init__(self, folder: Path, size: int, write_quorum: int) -> None:
        self.folder, self.write_quorum = folder, write_quorum
        self.now_ms = START_MS
        self.ids = [f"n{number}" for number in range(size)]
        self.side = dict.fromkeys(self.ids, 0)
        self.ahead_ms = dict.fromkeys(self.ids, 0)
        self.blocked: set[tuple[str, str]] = set()
        self.responses_lost: set[tuple[str, str]] = set()
        self.slow: set[str] = set()
        self.draining: set[str] = set()
        self.forgotten: dict[str, set[str]] = {id: set() for id in self.ids}
        self.nodes: dict[str, ReplicatedCatalog] = {}
        self.anti_entropy: dict[str, AntiEntropy] = {}
        self.services: dict[str, Any] = {}
        self.in_flight: list[Operation] = []
        self.stores: list[Operation] = []
        self.removals: list[Operation] = []
        self.injected: list[tuple[int, Callable[[], None]]] = []
        self.may_resurrect = False
        """Whether a fault occurred after which removed pins may legitimately reappear."""
        self._ticks = 0
        for id in self.ids:
            self._start_node(id)

    # --- nodes ---------------------------------------------------------------------------------------

    def _start_node(self, id: str) -> None:
        folder = self.folder / id
        folder.mkdir(exist_ok=True)
        config = SimpleNamespace(
            storage=SimpleNamespace(max_pins=MAX_RECORDS, gc_grace=DAY_S),
            cluster=SimpleNamespace(write_quorum=self.write_quorum),
        )
        catalog = Node._open_catalog(cast(Any, SimpleNamespace(_data_dir=folder, config=config)), self._ticks > 0)
        catalog._db.execute("PRAGMA synchronous = OFF")
        view = cast(Any, SimCluster(self, id))
        node = ReplicatedCatalog(
            catalog, view, folder / "catalog.jsonl", fake_clock(lambda: self.now_ms + self.ahead_ms[id])
        )
        node._thread.close()
        node._thread = cast(Any, InlinePool())
        self.nodes[id] = node
        self.anti_entropy[id] = AntiEntropy(node, view, folder, 30.0)
        self.services[id] = SimpleNamespace(
            clock=node.clock,
            replicated_catalog=node,
            anti_entropy=self.anti_entropy[id],
            cluster=view,
            config=config,
            fetcher=SimpleNamespace(branch=None),
            objects=Objects(
                cast(Any, SimpleNamespace(read=lambda question: None)),
                cast(Any, SimpleNamespace(refresh=lambda: None, loss_reason="")), node.clock.object_stamp_ms,
            ),
            ledger=SimpleNamespace(status=RaftStatus),
        )
        self.compact_journal(id)

    def compact_journal(self, id: str) -> None:
        """Rewrite the node's journal if that is due."""
        node = self.nodes[id]
        node.run(node.catalog.compact_journal)

    def stop_node(self, id: str, *, is_clean: bool = True) -> None:
        """Stop a node, or kill it."""
        self.anti_entropy[id].stop()
        if not is_clean:
            journal = self.nodes[id].catalog._journal
            assert journal is not None
            journal.close()
            self.nodes[id].catalog._journal = None
        self.nodes[id].stop()

    def restart(self, id: str, how: str) -> None:
        """Restart a node. `how` is `clean`, `kill`, or what it loses: `catalog`, `journal` or `both`.

        With `broken`, its database becomes corrupt while it runs.
        """
        if any(op.node == id for op in self.in_flight):
            return
        folder, catalog = self.folder / id, self.nodes[id].catalog
        was_current = catalog._journal is not None and catalog._journal.is_current
        if how == "broken":
            catalog._db = cast(Any, CorruptDb(catalog._db.close))
            self.nodes[id].run(catalog.pins)
        else:
            self.stop_node(id, is_clean=how in ("clean", "journal"))
            if how in ("catalog", "both"):
                for path in folder.glob("catalog.sqlite*"):
                    path.unlink()
            if how in ("journal", "both"):
                (folder / "catalog.jsonl").unlink(missing_ok=True)
            self._start_node(id)
        if how == "both" or (how in ("broken", "catalog") and not was_current):
            self.may_resurrect = True
            for op in self.stores:
                op.lost.add(id)

    def close(self) -> None:
        """Stop all nodes."""
        for id in self.ids:
            self.stop_node(id)

    # --- the network, and time -----------------------------------------------------------------------

    def can_reach(self, one: str, other: str) -> bool:
        """Return whether messages from `one` reach `other`."""
        return self.side[one] == self.side[other] and (one, other) not in self.blocked

    def interrupt(self) -> None:
        """Count down to the injected step, if any, and run it in the middle of the current operation."""
        if self.injected:
            left, action = self.injected.pop()
            if left:
                self.injected.append((left - 1, action))
            else:
                action()

    def partition(self, ids: set[str]) -> None:
        """Partition these nodes from the others. An empty set heals the partition."""
        self.side = {id: int(id in ids) for id in self.ids}
        for id in self.ids:
            self.forgotten[id] -= {other for other in self.ids if self.side[other] == self.side[id]}

    def forget_other_side(self, one: str) -> None:
        """Make all nodes on this node's side of the partition forget those on the other side."""
        others = {id for id in self.ids if self.side[id] != self.side[one]}
        self.may_resurrect |= bool(others)
        for id in self.ids:
            if id not in others:
                self.forgotten[id] |= others

    def advance(self, seconds: float) -> None:
        """Advance the virtual clock."""
        self.now_ms += int(seconds * 1000)

    # --- what users do -------------------------------------------------------------------------------

    def _tick(self) -> int:
        self._ticks += 1
        self.now_ms += 1
        self.expire()
        return self._ticks

    def _play(self, op: Operation, act: Callable[[], None]) -> None:
        self.in_flight.append(op)
        try:
            act()
            op.is_acked = True
        except (errors.TooFewNodes, errors.NoSpace, errors.Refused, errors.NotFound):
            pass
        finally:
            self.in_flight.remove(op)
            op.end = self._tick()

    def _make(self, id: str, pins: Callable[[], list[Pin]], is_new: bool) -> None:
        op = Operation(id, self._tick())
        node = self.nodes[id]

        def act() -> None:
            if is_new:
                node.check_space()
            made = pins()
            op.keys = {pin.key for pin in made}
            op.expires = {pin.key: pin.expires for pin in made}
            op.quorum = SimCluster(self, id).quorum(self.write_quorum)
            ingest = SimpleNamespace(commit=lambda: None, coding=None, quorum=op.quorum, is_outdated=False)
            publish_pins(self.services[id], cast(Any, ingest), made, rights.MEMBER_RIGHTS)

        self.stores.append(op)
        self._play(op, act)
        for key in op.keys:
            stamp = max((it.stamp for it in self.records(key) if not it.removed), default=0)
            # An unreached node whose clock is ahead may have removed the key. Then either operation may win.
            unreached = self.records(key, set(self.ids) - op.responders)
            ours = self.records(key, {id})
            if any(it.removed and it.stamp > stamp for it in unreached) and not any(it.removed for it in ours):
                op.ambiguous.add(key)

    def store(self, id: str, root: int, name: str, expires_s: float | None = None) -> None:
        """Run STORE, assuming that all blocks are present."""
        def pins() -> list[Pin]:
            node = self.nodes[id]
            expires = None if expires_s is None else node.time_ms() + int(expires_s * 1000)
            return [Pin(ROOTS[root], name, 1, None, 1, 1, 1, node.stamp(), id, expires=expires)]

        self._make(id, pins, True)

    def restore(self, id: str, ref: str) -> None:
        """Run RESTORE, assuming that all blocks are present."""
        self._make(
            id,
            lambda: [
                pin._replace(removed=False, origin=id, expires=None if pin.removed else pin.expires)
                for pin in pin_versions.in_original_order(
                    self.nodes[id], find_removed.to_restore(self.services[id], ref)
                )
            ],
            False,
        )

    def remove(self, id: str, ref: str) -> None:
        """Run UNPIN."""
        op = Operation(id, self._tick())
        session = FakeSession()
        # If it fails midway, any of these may be gone, since a node that does not know the name asks the others.
        records = (pin for node in self.nodes.values() for pin in node.catalog.pins())
        op.keys = {pin.key for pin in records if ref in (str(pin.cid), pin.name)}

        def act() -> None:
            remove_and_restore.unpin(self.services[id], cast(Any, session), cast(Any, SimpleNamespace(args=(ref,))))

        self.removals.append(op)
        self._play(op, act)
        if op.is_acked:
            op.keys = {(CID.parse(it["cid"]), it["name"]) for it in json.loads(session.result)["removed"]}
        for key in op.keys:
            stamp = max((it.stamp for it in self.records(key) if it.removed), default=0)
            if any(not it.removed and it.stamp > stamp for it in self.records(key)):
                op.ambiguous.add(key)

    # --- what nodes do -------------------------------------------------------------------------------

    def compare(self, one: str, other: str) -> None:
        """Run anti-entropy from `one` with `other`, unless they are partitioned."""
        if one != other and self.side[one] == self.side[other]:
            self.anti_entropy[one]._try_sync(cast(Any, SimPeer(self, one, Member(other, other, ()))))

    def sync_all(self) -> None:
        """Run anti-entropy between all pairs of nodes."""
        for one in self.ids:
            for other in self.ids:
                self.compare(one, other)

    def expire(self) -> None:
        """Remove expired pins on all nodes."""
        for node in self.nodes.values():
            node.expire()

    def purge(self, id: str) -> None:
        """Purge old tombstones as an audit does, unless garbage collection is blocked."""
        collection = GarbageCollector(cast(Any, None), cast(Any, SimCluster(self, id)), self.anti_entropy[id])
        collection._cutoff_ms = max(0, self.nodes[id].now_ms() - DAY_S * 1000)
        if not (collection.blocker() or collection.sync_with_all()):
            self.anti_entropy[id].purge(TOMBSTONE_TTL_S)

    # --- invariants ----------------------------------------------------------------------------------

    def records(self, key: Key, ids: set[str] | None = None) -> list[Pin]:
        """Return the key's records on these nodes, or on all."""
        found = (self.nodes[id].run(self.nodes[id].catalog.record, key) for id in (self.ids if ids is None else ids))
        return [pin for pin in found if pin is not None]

    def heal(self) -> None:
        """End all faults, correct the clocks, advance time past every stamp, and run anti-entropy."""
        self.injected, self.blocked, self.responses_lost, self.slow = [], set(), set(), set()
        self.ahead_ms = dict.fromkeys(self.ids, 0)
        self.partition(set())
        for node in self.nodes.values():
            node.catalog.max_records = MAX_RECORDS
        newest = max(hlc.ms_of(node._clock.last) for node in self.nodes.values())
        self.now_ms = max(self.now_ms, newest)
        for _ in range(3):
            self.sync_all()
            self.advance(1)
        self.expire()
        for op in self.stores:
            if len(op.lost) < op.quorum:
                op.lost, op.quorum = set(), len(self.ids)

    def live(self, id: str) -> dict[Key, Pin]:
        """Return a node's live pins."""
        return {pin.key: pin for pin in self.nodes[id].catalog.pins()}

    def check(self) -> None:
        """Assert the invariants. Call `heal` first."""
        lives = {id: self.live(id) for id in self.ids}
        first = lives[self.ids[0]]
        assert all(live == first for live in lives.values()), lives
        assert all(anti_entropy.sync_all() == {} for anti_entropy in self.anti_entropy.values())
        for root in ROOTS:
            for name in NAMES:
                key = (root, name)
                if self._must_live(key):
                    assert key in first, f"an acknowledged store of {key} is lost"
                if self._must_not_live(key):
                    assert key not in first, f"a removed pin of {key} is back"
                if all(self._has_expired(op, key) for op in self.stores if key in op.keys):
                    assert key not in first, f"{key} has expired, and is there"

    def _has_expired(self, op: Operation, key: Key) -> bool:
        expires = op.expires.get(key)
        return expires is not None and expires <= self.now_ms

    def _must_live(self, key: Key) -> bool:
        removals = [op for op in self.removals if key in op.keys]
        return any(
            key in op.keys and op.is_acked and key not in op.ambiguous and len(op.lost) < op.quorum
            and all(other.end < op.begin for other in removals)
            and not any(other.end >= op.begin and self._has_expired(other, key) for other in self.stores)
            for op in self.stores
        )

    def _must_not_live(self, key: Key) -> bool:
        if self.may_resurrect:
            return False
        stores = [op for op in self.stores if key in op.keys]
        return any(
            key in op.keys and op.is_acked and key not in op.ambiguous
            and all(other.end < op.begin for other in stores)
            for op in self.removals
        )
