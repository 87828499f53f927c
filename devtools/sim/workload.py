"""Clients that store, overwrite, delete and convert pins and objects, whose leaves they often share."""

import contextlib
import http.client
import io
import itertools
import logging
import random
from collections.abc import Iterator, Mapping
from dataclasses import dataclass

import gevent

from devtools.harness.key_clients import BUCKETS, KeyClients
from devtools.harness.s3 import S3Response
from devtools.sim.census import Losses
from devtools.sim.cluster import HOUR_S, Cluster, pass_time
from devtools.sim.gate import Gate
from devtools.sim.machines import Machine
from devtools.sim.promises import Promise
from devtools.sim.runner import fail
from devtools.sim.themes import Layout, choose
from p2pfs import errors
from p2pfs.gateway.s3.handlers import multipart

log = logging.getLogger("sim")

BUCKET = "bucket"
LEAF_BYTES = 256 * 1024
SHARED_LEAVES = 8
QUORUM = Losses(1)
"""What the default `write_quorum` promises for every acknowledged write."""
_ENCRYPTED = {"x-amz-server-side-encryption": "AES256"}
_KEEP_UPLOADS = (
    b"<LifecycleConfiguration><Rule><Status>Enabled</Status><Filter/><AbortIncompleteMultipartUpload>"
    b"<DaysAfterInitiation>999</DaysAfterInitiation></AbortIncompleteMultipartUpload></Rule></LifecycleConfiguration>"
)


@dataclass(eq=False)
class Item:
    """An acknowledged version of a pin, or an object if its name starts with `s3://`."""

    name: str
    content: bytes
    promise: Promise | None = None
    """None while the root of an object is not known."""

    @property
    def path(self) -> str:
        """An object's path in an S3 request, or "" for a pin."""
        return self.name.removeprefix("s3:/") if self.name.startswith("s3://") else ""


class Unanswered(Exception):
    """A request has failed, and may or may not take effect."""


class Workload:
    """Any number of processes may call `step`. A name is used by one at a time, and never again after a failure."""

    def __init__(self, cluster: Cluster, layout: Layout, actions: Mapping[str, int], rng: random.Random) -> None:
        self.items: dict[str, list[Item]] = {}
        """The versions by name, of which a client takes those that it is going to change."""
        self.removed: dict[str, list[Item]] = {}
        """The names whose removal was acknowledged."""
        self.races = KeyClients()
        self.has_buckets = not {"put", "put_in_parts", "race"}.isdisjoint(actions)
        self._actions = actions
        self._has_emptied_trash = False
        self._cluster, self._layout, self._rng, self._promises = cluster, layout, rng, cluster.promises
        self._leaves = [rng.randbytes(LEAF_BYTES) for _ in range(SHARED_LEAVES)]
        self._sharing = rng.choice([0.0, 0.5, 0.5, 0.9])
        self._encrypting = rng.choice([0.0, 0.4])
        self._numbers = itertools.count(1)
        self._converts_all = False
        multipart.MIN_PART_BYTES = LEAF_BYTES

    def create_buckets(self) -> None:
        """Create those that its actions need, and a kit. Their uploads outlast the weeks that may pass."""
        if self.has_buckets:
            self._cluster.create_bucket(BUCKET)
            if self._encrypting:
                self._cluster[0].cli("recovery-kit", self._cluster[0].folder / "kit")
            KeyClients.create_buckets(lambda *request: send(self._cluster[0], *request))
            for bucket in (BUCKET, *BUCKETS):
                require(self._cluster[0], "PUT", f"/{bucket}", _KEEP_UPLOADS, {"lifecycle": ""})

    def step(self) -> None:
        """Do one random thing at a random machine."""
        if running := self._cluster.running:
            action, machine = choose(self._actions, self._rng), self._rng.choice(running)
            try:
                getattr(self, f"_{action}")(machine)
            except (errors.InternalError, errors.ProtocolError):
                raise
            except (errors.P2pfsError, Unanswered) as error:
                log.info("%s at %s fails: %r", action, machine, error)

    def _content(self, leaves: int, has_tail: bool = True) -> bytes:
        rng = self._rng
        shared = rng.sample(self._leaves, leaves)
        tail_bytes = (rng.choice([0, 0, 900, 30_000, 100_000]) if leaves else 900) * has_tail
        shared.append(rng.choice(self._leaves)[:tail_bytes])
        return b"".join(it if rng.random() < self._sharing else rng.randbytes(len(it)) for it in shared)

    def _size(self) -> int:
        return self._rng.choice([0, 1, 2, self._layout.leaves, self._layout.leaves, 4])

    def _pick(self, among: Mapping[str, list[Item]], is_object: bool | None = None) -> str | None:
        names = [it for it in among if is_object in (None, it.startswith("s3://"))]
        return self._rng.choice(names) if names else None

    def _take(self, name: str) -> list[Item]:
        """Give up what a name has."""
        items = self.items.pop(name, [])
        for item in items:
            self._promises.withdraw(item.promise)
        return items

    def _policy(self) -> dict[str, object]:
        layout = self._layout
        return {"parity": layout.code} if self._rng.random() < 0.6 else {"replicas": layout.losses + 1}

    # --- pins ----------------------------------------------------------------------------------------

    def store(self, machine: Machine, content: bytes, name: str = "", **policy: object) -> str:
        """Store a pin, or another version of one, and return its name. Raises P2pfsError."""
        name, lost = name or f"pin-{next(self._numbers)}", len(self._promises.lost)
        versions = self.items.pop(name, [])
        for item in (it for it in versions if it.content == content):  # its record is replaced
            item.promise.with_parity = True
        log.info("stores %s at %s %s", name, machine, policy)
        try:
            receipt = machine.ask("store", io.BytesIO(content), name=name, **policy)
        except errors.P2pfsError:
            for item in versions:
                self._promises.withdraw(item.promise)
            raise
        log.info("%s is stored: %s, %s replicas, %s", name, receipt.coding, receipt.replicas, receipt.survives)
        nodes = receipt.survives.nodes if receipt.survives else receipt.replicas - 1
        with_parity = bool(receipt.coding) or self._converts_all
        promise = self._promises.make(name, receipt.cid, Losses(QUORUM.disks, min(1, nodes)), lost, with_parity)
        self.items[name] = [*versions, Item(str(receipt.cid), content, promise)]
        return name

    def _store(self, machine: Machine) -> None:
        name = self._pick(self.items, is_object=False) if self._rng.random() < 0.2 else None
        policy = self._policy() if self._rng.random() < 0.3 else {}
        self.store(machine, self._content(self._size()), name or "", **policy)

    def _store_weakly(self, machine: Machine) -> None:
        """Pin shared leaves with one replica, so that a node that overlooks another pin takes a copy for surplus."""
        content = b"".join(self._rng.sample(self._leaves, 3))
        machine.ask("store", io.BytesIO(content), name=f"weak-{next(self._numbers)}", replicas=1)

    def _recode(self, machine: Machine) -> None:
        """Store replicas, and then convert them, or store the same content with parity too."""
        rng, code = self._rng, self._layout.code
        content = rng.randbytes(rng.choice([1, 2, 2, 3]) * LEAF_BYTES)  # an odd leaf is cut
        name = self.store(machine, content, replicas=self._layout.losses + 1)
        gevent.sleep(rng.uniform(0, 3))
        if rng.random() < 0.5:
            self._convert_to(machine, name, parity=code)
        else:
            self.store(machine, content, parity=code)

    def _overtake(self, machine: Machine) -> None:
        """Stop a node in the middle of a removal, and meanwhile store new content with the leaf that it removes."""
        rng, census = self._rng, self._promises.census
        with Gate(machine.engine.audit.remover, rng.choice(["_read_view", "_confirm"]), is_after=True) as gate:
            if gate.is_reached_within(3):
                blocks = gate.arguments[0] if len(gate.arguments) == 1 else [it.block for it in gate.arguments[1]]
                for leaf in [it for it in map(census.read, sorted(blocks)[:2]) if len(it) == LEAF_BYTES]:
                    other = rng.randbytes(LEAF_BYTES)
                    self.store(machine, rng.choice([leaf + other, other + leaf, other + leaf]), **self._policy())
                gevent.sleep(rng.uniform(0, 5))

    def _revive(self, machine: Machine) -> None:
        """Let content become garbage, stop a node just before it collects that, and meanwhile store it again."""
        content = self._rng.randbytes(self._rng.choice([900, LEAF_BYTES]))
        self.remove(machine, self.store(machine, content))
        with Gate(machine.engine.audit.remover, "collect") as gate:
            pass_time(25 * HOUR_S)
            if gate.is_reached_within(5):
                self.store(machine, content)

    def _remove(self, machine: Machine) -> None:
        if name := self._pick(self.items, is_object=False):
            self.remove(machine, name)

    def remove(self, machine: Machine, name: str) -> None:
        """Remove all versions of a pin. Raises P2pfsError."""
        log.info("removes %s at %s", name, machine)
        versions = self._take(name)
        gone = {str(it.cid) for it in machine.ask("remove", name)}
        if gone == {it.name for it in versions}:  # this node may not have heard of all of them
            self.removed[name] = versions

    def _rename(self, machine: Machine) -> None:
        if name := self._pick(self.items, is_object=False):
            versions, to = self.items.pop(name), f"pin-{next(self._numbers)}"
            log.info("renames %s to %s at %s", name, to, machine)
            machine.ask("rename", name, to)  # after a failure, one of the names keeps the promises
            for item in versions:
                item.promise.name = to
            self.items[to] = versions

    def _restore(self, machine: Machine) -> None:
        if not self._has_emptied_trash and (name := self._pick(self.removed, is_object=False)):
            log.info("restores %s at %s", name, machine)
            versions, lost = {it.name: it for it in self.removed.pop(name)}, len(self._promises.lost)
            (restored,) = machine.ask("restore", name)
            item = versions[str(restored.cid)]
            item.promise = self._promises.make(name, restored.cid, QUORUM, lost)
            self.items[name] = [item]

    # --- objects -------------------------------------------------------------------------------------

    @contextlib.contextmanager
    def _writing_object(self, machine: Machine, content: bytes, losses: Losses = QUORUM) -> Iterator[str]:
        """Yield the path of a new or an existing object, which has this content after the block."""
        name = (self._rng.random() < 0.3 and self._pick(self.items, True)) or f"s3://{BUCKET}/{next(self._numbers)}"
        self._take(name)
        item, lost = Item(name, content), len(self._promises.lost)
        log.info("writes %s at %s", name, machine)
        yield item.path
        with contextlib.suppress(errors.Unreachable, errors.DeadlinePassed, errors.Busy):
            item.promise = self._promises.make(name, machine.ask("stat", name).cid, losses, lost)
        self.items[name] = [item]

    def _encryption(self) -> dict[str, str]:
        return _ENCRYPTED if self._rng.random() < self._encrypting else {}

    def _put(self, machine: Machine) -> None:
        with self._writing_object(machine, content := self._content(self._size())) as path:
            require(machine, "PUT", path, content, headers=self._encryption())

    def _put_in_parts(self, machine: Machine) -> None:
        parts = [self._content(2, has_tail=False), self._content(self._size())]
        with self._writing_object(machine, b"".join(parts)) as path:
            (id,) = require(machine, "POST", path, query={"uploads": ""}, headers=self._encryption()).texts("}UploadId")
            listed = ""
            for number, part in enumerate(parts, 1):
                at = self._rng.choice(self._cluster.running or [machine])
                etag = require(at, "PUT", path, part, {"uploadId": id, "partNumber": str(number)}).headers["etag"]
                listed += f"<Part><PartNumber>{number}</PartNumber><ETag>{etag}</ETag></Part>"
            body = f"<CompleteMultipartUpload>{listed}</CompleteMultipartUpload>"
            require(machine, "POST", path, body.encode(), {"uploadId": id})

    def _copy(self, machine: Machine) -> None:
        if name := self._pick(self.items, is_object=True):
            (source,) = self.items.pop(name)
            shared = source.promise.losses if source.promise else Losses(0)  # a copy has the blocks of its source
            try:
                with self._writing_object(machine, source.content, Losses(*map(min, QUORUM, shared))) as path:
                    require(machine, "PUT", path, headers={"x-amz-copy-source": source.path})
            finally:
                self.items[name] = [source]

    def _delete(self, machine: Machine) -> None:
        if name := self._pick(self.items, is_object=True):
            log.info("deletes %s at %s", name, machine)
            versions = self._take(name)
            require(machine, "DELETE", versions[0].path)
            self.removed[name] = versions

    def _snapshot(self, machine: Machine) -> None:
        """Leave an object's promise to a snapshot, which is refused if any object is encrypted."""
        if not self._encrypting and (name := self._pick(self.items, is_object=True)):
            (item,) = self.items.pop(name)
            log.info("takes a snapshot and deletes %s at %s", name, machine)
            machine.ask("snapshot", BUCKET)
            require(machine, "DELETE", item.path)

    def _race(self, machine: Machine) -> None:
        self.races.step(lambda *request: send(machine, *request), self._rng)

    # --- both ----------------------------------------------------------------------------------------

    def _convert(self, machine: Machine) -> None:
        self._convert_to(machine, self._pick(self.items) if self._rng.random() < 0.8 else None, **self._policy())

    def _convert_to(self, machine: Machine, name: str | None, **policy: object) -> None:
        self._converts_all |= name is None
        for promise in (it for it in self._promises.all if name in (None, it.name)):
            promise.with_parity = True
        log.info("converts %s at %s to %s", name or "everything", machine, policy)
        machine.ask("convert", name, **policy)

    def _collect(self, machine: Machine) -> None:
        log.info("collects garbage at %s", machine)
        machine.ask("gc")

    def _empty_trash(self, machine: Machine) -> None:
        """Do so on all machines, since each keeps its own."""
        self._has_emptied_trash = True
        for it in dict.fromkeys([machine, *self._cluster.running]):
            log.info("empties the trash at %s", it)
            it.ask("gc", empty_trash=True)

    def _read(self, machine: Machine) -> None:
        if name := self._pick(self.items):
            versions = self.items.pop(name)
            try:
                read(machine, versions[-1])
            finally:
                self.items[name] = versions


def read(machine: Machine, item: Item) -> None:
    """Read an item, and end the run if the answer is wrong. Raises P2pfsError, Unanswered."""
    if item.path:
        response = send(machine, "GET", item.path)
        if response is None:
            raise Unanswered(f"GET {item.path}")
        content = response.body
    else:
        content = b"".join(machine.ask("read", item.name))
    if content != item.content:
        fail("right", f"{machine} has returned other bytes for {item.name}: {content[:300]!r}")


def send(machine: Machine, *request: object, **options: object) -> S3Response | None:
    """Send an S3 request. Return None if it may or may not take effect."""
    try:
        response = machine.s3(*request, **options)
    except (OSError, http.client.HTTPException):
        return None
    if response.status == 500:
        fail("right", f"{machine} has answered {request[:2]} with {response.status} {response.body!r}")
    is_unanswered = response.status in (503, 507) or response.outcome[1] in ("RequestTimeTooSkewed", "RequestTimeout")
    is_unanswered |= response.outcome[1] == "InvalidAccessKeyId" and _may_be_first_node(machine)
    return None if is_unanswered else response


def _may_be_first_node(machine: Machine) -> bool:
    """New nodes that have reached only each other have no keys, and say so, unless `bootstrap_expect` is set."""
    if not machine.process.node:
        return False
    engine, cluster = machine.engine, machine.engine.cluster
    if cluster.is_undiscovered:
        return cluster.has_no_seed_answered and not cluster.has_lost_members
    has_met_founder = any(it.name == "a" for it in cluster.membership.snapshot())
    return not (has_met_founder or cluster.has_lost_members or engine.raft_node.raft.voters)


def require(machine: Machine, *request: object, **options: object) -> S3Response:
    """Like `send`, for a request that is valid. Raises Unanswered."""
    if (response := send(machine, *request, **options)) is None:
        raise Unanswered(f"{request[:2]}")
    if response.status >= 300:
        fail("right", f"{machine} has answered {request[:2]} with {response.status} {response.body!r}")
    return response
