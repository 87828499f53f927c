"""The S3 workload of a chaos run, and its invariants.

In PLAIN, clients overwrite, swap, read and delete a few keys, and their history must be linearizable. In LOCKED and
EXPIRING each version is written once and must survive, because its retention ends, or it expires, only in 30 days.
In two more buckets, clients race with versions, locks, tags and multipart uploads (`devtools/harness/key_clients.py`).
"""

import http.client
import itertools
import random
import threading
import time
from collections import Counter
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import NamedTuple

from devtools.chaos.ledger import check_linearizable
from devtools.chaos.workload import READ_TIMEOUT_S, Fail, piece
from devtools.chaos.world import ChaosCluster
from devtools.harness import key_clients
from devtools.harness.cluster import Node, wait_until
from devtools.harness.linearizability import Operation
from devtools.harness.s3 import S3Response, make_key

PLAIN, LOCKED, EXPIRING = "plain", "locked", "expiring"
BUCKETS = (PLAIN, LOCKED, EXPIRING, *key_clients.BUCKETS)
USERS = 3
RACERS = 6
"""The requests of one race."""
PAUSE_S = 0.4
KEYS, NEW_KEY_S = 6, 5.0
"""Keys in use at a time in PLAIN, and how often a new one replaces the oldest. This keeps the linearizability search
short.
"""
LOCKED_KEYS = 10
RETRY_CODES = {"ServiceUnavailable", "SlowDown", "RequestTimeTooSkewed", "InsufficientStorage"}
"""Errors that any request may get. The clock may jump between signing and verification."""
LIFECYCLE = (
    b"<LifecycleConfiguration><Rule><Status>Enabled</Status><Filter><Prefix></Prefix></Filter>"
    b"<Expiration><Days>30</Days></Expiration></Rule></LifecycleConfiguration>"
)
DEFAULT_LOCK = (
    b"<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled><Rule><DefaultRetention>"
    b"<Mode>COMPLIANCE</Mode><Days>30</Days></DefaultRetention></Rule></ObjectLockConfiguration>"
)


def make_body(value: str) -> bytes:
    """Return a body whose first line is `value`, so that it can be verified. One in eight has several blocks."""
    rng = random.Random(value)
    pieces = [piece(rng.randrange(6)) for _ in range(rng.choice((1, 2)) if rng.random() < 1 / 8 else 0)]
    return b"".join([f"{value}\n".encode(), *pieces, rng.randbytes(rng.randrange(rng.choice((100, 100_000))))])


def parse_body(body: bytes) -> str:
    """The inverse of `make_body`."""
    return body[:100].partition(b"\n")[0].decode(errors="replace")


class RetainedObject(NamedTuple):
    """An acknowledged write that must never be removed."""

    path: str
    value: str
    query: dict[str, str]
    """Selects the version."""


class S3Workload:
    """The S3 client threads and their recorded history."""

    def __init__(self, world: ChaosCluster, seed: int, fail: Fail) -> None:
        self._world = world
        self._seed = seed
        self._fail = fail
        self._values = (f"{seed}.{number}" for number in itertools.count())
        self._guard = threading.Lock()
        self._begin = time.monotonic()
        self.racers = key_clients.KeyClients()
        self.history: list[Operation] = []
        self.kept: list[RetainedObject] = []
        self.outcomes: Counter[tuple[str, str]] = Counter()

    def create_buckets(self) -> None:
        """Create the buckets before the first fault, and start the gateways, which a node's first request waits for."""
        world, first = self._world, self._world.nodes[0]
        make_key(first.control)
        responses = [
            world.s3(first, "PUT", f"/{PLAIN}"),
            world.s3(first, "PUT", f"/{EXPIRING}"),
            world.s3(first, "PUT", f"/{EXPIRING}", LIFECYCLE, {"lifecycle": ""}),
            world.s3(first, "PUT", f"/{LOCKED}", headers={"x-amz-bucket-object-lock-enabled": "true"}),
            world.s3(first, "PUT", f"/{LOCKED}", DEFAULT_LOCK, {"object-lock": ""}),
        ]
        if any(response.status != 200 for response in responses):
            raise RuntimeError(f"cannot create the buckets: {[response.outcome for response in responses]}")
        self.racers.create_buckets(partial(world.s3, first))
        with ThreadPoolExecutor(len(world.nodes)) as threads:
            list(threads.map(lambda node: world.s3(node, "GET", "/"), world.nodes))
        for path in (f"/{LOCKED}/first", f"/{EXPIRING}/first"):  # in case a clock jumps right away
            self._keep(first, path, self._new_value())

    def threads(self, stop: threading.Event) -> list[threading.Thread]:
        """Return the unstarted client threads, which end when `stop` is set."""
        return [threading.Thread(target=self._run, args=(number, stop)) for number in range(USERS)]

    def _run(self, number: int, stop: threading.Event) -> None:
        rng, busy = random.Random(f"{self._seed}/s3/{number}"), self._world.new_ledger_user()
        weights = {
            self._get: 25, self._put: 18, self._swap: 20, self._delete: 7, self._put_kept: 6, self._get_kept: 12,
            self._delete_locked: 12, self._race: 15,
        }
        try:
            while not stop.wait(rng.uniform(0, PAUSE_S)):
                with busy:
                    rng.choices(list(weights), list(weights.values()))[0](self._node(rng), rng)
        except Exception as error:  # noqa: BLE001  # the run has to end and tell it, whatever it is
            self._fail("the harness works", f"{error!r} in an S3 client")

    def _node(self, rng: random.Random) -> Node:
        """Pick a random node, favoring faulty ones, where a wrong response is most likely."""
        healthy = self._world.healthy()
        faulty = [node for node in self._world.nodes if node not in healthy]
        return rng.choice(faulty if faulty and rng.random() < 0.15 else self._world.nodes)

    def _new_value(self) -> str:
        with self._guard:
            return next(self._values)

    def _send(self, label: str, node: Node, method: str, path: str, expected: set[int], body: bytes = b"",
              query: dict[str, str] | None = None, headers: dict[str, str] | None = None) -> S3Response | None:
        """Send a request. Returns None if it failed and may have taken effect. A status not in `expected` fails the
        run.
        """
        try:
            response = self._world.s3(node, method, path, body, query or {}, headers or {})
        except (OSError, http.client.HTTPException) as error:
            self.outcomes[f"s3 {label}", type(error).__name__] += 1
            part = error.partial if isinstance(error, http.client.IncompleteRead) and method == "GET" else b""
            if b"\n" in part and not part.startswith(b"<?xml") and not make_body(parse_body(part)).startswith(part):
                self._fail("no wrong byte is ever returned", f"{len(part)} bytes of {path} at {node.name}")
            return None
        status, code = response.outcome
        self.outcomes[f"s3 {label}", code or str(status)] += 1
        if code in RETRY_CODES:
            return None
        if status not in expected:
            self._fail(
                "every S3 answer is a possible one", f"{label} {path} at {node.name}: {status} {response.body!r}"
            )
            return None
        if method == "GET" and status == 200 and response.body != make_body(parse_body(response.body)):
            self._fail("no wrong byte is ever returned", f"{path} at {node.name}, {len(response.body)} bytes")
        return response

    # --- keys that change ------------------------------------------------------------------------------

    def _path(self, rng: random.Random) -> str:
        return f"/{PLAIN}/{int((time.monotonic() - self._begin) / NEW_KEY_S) + rng.randrange(KEYS)}"

    def _get(self, node: Node, rng: random.Random) -> None:
        self._read(node, self._path(rng))

    def _read(self, node: Node, path: str) -> S3Response | None:
        called = time.monotonic()
        response = self._send("get", node, "GET", path, {200, 404})
        if response is not None:
            value = parse_body(response.body) if response.status == 200 else None
            self.history.append(Operation("read", path, called, returned=time.monotonic(), result=value))
        return response

    def _put(self, node: Node, rng: random.Random) -> None:
        operation = Operation("put", self._path(rng), time.monotonic(), self._new_value())
        self._record(operation, self._send("put", node, "PUT", operation.key, {200}, make_body(operation.value)))

    def _delete(self, node: Node, rng: random.Random) -> None:
        operation = Operation("put", self._path(rng), time.monotonic(), None)
        self._record(operation, self._send("delete", node, "DELETE", operation.key, {204}))

    def _swap(self, node: Node, rng: random.Random) -> None:
        """Read at one node, then write at another if the key is unchanged or, sometimes, if it does not exist."""
        path = self._path(rng)
        if (seen := self._read(node, path)) is None:
            return
        operation = Operation("swap", path, time.monotonic(), self._new_value())
        condition = {"if-none-match": "*"}
        if seen.status == 200 and rng.random() < 0.8:
            operation.expected, condition = parse_body(seen.body), {"if-match": seen.headers["etag"]}
        response = self._send(
            "put if", self._node(rng), "PUT", path, {200, 404, 412}, make_body(operation.value), headers=condition)
        self._record(operation, response)

    def _record(self, operation: Operation, response: S3Response | None) -> None:
        if response is not None:
            operation.returned, operation.result = time.monotonic(), response.status < 300
        self.history.append(operation)

    # --- races on one key ------------------------------------------------------------------------------

    def _race(self, node: Node, rng: random.Random) -> None:
        """Send several requests at once. A burst races as well as more clients would, with less load."""
        nodes = [node, *(self._node(rng) for _ in range(RACERS - 1))]
        with ThreadPoolExecutor(RACERS) as threads:
            list(threads.map(self.racers.step, [partial(self._try, it) for it in nodes],
                             [random.Random(rng.random()) for _ in nodes]))

    def _try(
        self, node: Node, method: str, path: str, body: bytes, query: Mapping[str, str], headers: Mapping[str, str]
    ) -> S3Response | None:
        """Return the response, or None if the request failed and may have taken effect."""
        try:
            response = self._world.s3(node, method, path, body, query, headers)
        except (OSError, http.client.HTTPException):
            return None
        return None if response.outcome[1] in RETRY_CODES else response

    # --- retained versions -----------------------------------------------------------------------------

    def _put_kept(self, node: Node, rng: random.Random) -> None:
        value = self._new_value()
        self._keep(node, rng.choice((f"/{LOCKED}/{rng.randrange(LOCKED_KEYS)}", f"/{EXPIRING}/{value}")), value)

    def _keep(self, node: Node, path: str, value: str) -> None:
        if response := self._send("put kept", node, "PUT", path, {200}, make_body(value)):
            is_locked = path.startswith(f"/{LOCKED}/")
            self.kept.append(
                RetainedObject(path, value, {"versionId": response.headers["x-amz-version-id"]} if is_locked else {})
            )

    def _get_kept(self, node: Node, rng: random.Random) -> None:
        if self.kept:
            self._read_kept(node, rng.choice(self.kept))

    def _read_kept(self, node: Node, kept: RetainedObject) -> S3Response | None:
        response = self._send("get kept", node, "GET", kept.path, {200, 404}, query=kept.query)
        if response is not None and (response.status != 200 or parse_body(response.body) != kept.value):
            self._fail("no acknowledged object is lost, or expires early",
                       f"{kept} at {node.name}: {response.status} {response.body[:300]!r}")
        return response

    def _delete_locked(self, node: Node, rng: random.Random) -> None:
        """Try to delete a locked version, preferably at a node whose clock is wrong."""
        node = next((it for it in self._world.nodes if self._world.ahead_s(it)), node)
        if locked := [kept for kept in self.kept if kept.query]:
            kept = rng.choice(locked)
            response = self._send("delete locked", node, "DELETE", kept.path, {204, 403}, query=kept.query)
            if response is not None and response.status != 403:
                self._fail("a locked version cannot be deleted",
                           f"{kept} at {node.name}, whose clock is {self._world.ahead_s(node)} s ahead")

    # --- the end ---------------------------------------------------------------------------------------

    def check(self) -> None:
        """Read everything at every node. These reads end the history, so a lost write makes it non-linearizable."""
        paths = sorted({operation.key for operation in self.history})

        def read_all(node: Node) -> None:
            for path in paths:
                wait_until(partial(self._read, node, path), READ_TIMEOUT_S, f"{path} at {node.name}")
            for kept in self.kept:
                wait_until(partial(self._read_kept, node, kept), READ_TIMEOUT_S, f"{kept} at {node.name}")

        try:
            with ThreadPoolExecutor(USERS) as threads:
                list(threads.map(read_all, self._world.nodes))
        except TimeoutError as error:
            self._fail("every object can be read at every node", str(error))
        check_linearizable(self.history, "S3 is linearizable", self._world.folder / "s3-history.json", self._fail)
        if wrong := self.racers.check(partial(self._try, self._world.nodes[0])):
            evidence = self._world.folder / "s3-races.txt"
            evidence.write_text("".join(f"{path} {it}\n" for path, requests in wrong.items() for it in requests))
            self._fail("S3 is linearizable", f"the requests for {', '.join(wrong)} fit no order; see {evidence.name}")
