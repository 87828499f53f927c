"""Simulates SWIM in one process, with a virtual clock, a faulty network and a driver for each node.

The driver does with events on a heap what `p2pfs/cluster/gossip.py` does with greenlets and sockets. The events of
a paused node are held and all run when it resumes, as with SIGSTOP and SIGCONT.
"""

import heapq
import random
from collections.abc import Callable, Iterable
from itertools import count

from p2pfs.cluster.swim.member import Member
from p2pfs.cluster.swim.membership import TICK_S, Membership
from p2pfs.cluster.swim.table import MemberChange, SwimTiming

Reply = tuple[Member, list[Member]]
BROADCAST_ROWS = 32
CONFIRM_S = 0.1
CONFIRM_BATCH = 8


class SwimNode:
    """A simulated node: its membership, its process state and the changes that it observed."""

    def __init__(self, world: SwimWorld, index: int, incarnation: int) -> None:
        self.world = world
        self.id = f"n{index:04}"
        address = f"10.0.{index // 256}.{index % 256}:4001"
        me = Member(self.id, f"node{index}", (address,), "alive", incarnation)
        self.membership = Membership(me, world.timing, random.Random(world.rng.random()))
        self.is_running = True
        self.refuses = True
        """While the node is down, connections are refused at once (dead process) rather than timing out (dead host)."""
        self.is_paused = False
        self.waiting: list[Callable[[], None]] = []
        self.busy_s: Callable[[], float] = lambda: 0.0
        """The delay before the node handles a network event."""
        self.late_s: Callable[[], float] = lambda: 0.0
        """How late its next tick is, for lack of CPU."""
        self.log: list[tuple[float, MemberChange]] = []

    def start(self) -> None:
        """Start probing and ticking."""
        self.world.after(self.world.rng.random() * 0.5, self, self._probe)
        self._tick()
        self._probe_unconfirmed()

    def note(self, changes: Iterable[MemberChange]) -> None:
        """Log membership changes with the current time."""
        self.log += [(self.world.now, change) for change in changes]

    def merge(self, rows: Iterable[Member], source_id: str) -> None:
        """Merge received rows, as the real driver does for every message."""
        self.note(self.membership.merge(self.world.now, rows, source_id))

    def state_of(self, other: SwimNode) -> str:
        """Return this node's view of another node's state."""
        row = self.membership.get(other.id)
        return row.state if row else ""

    def when(self, other: SwimNode, state: str, since: float = 0.0) -> float | None:
        """Return when this node first saw another in `state`, at or after `since`."""
        for time, change in self.log:
            if change.member.id == other.id and change.new == state and time >= since:
                return time
        return None

    def join(self, seed: SwimNode) -> None:
        """Exchange tables with a seed, retrying until it responds."""
        def done(reply: Reply | None) -> None:
            if reply is None:
                self.world.after(1.0, self, lambda: self.join(seed))
            else:
                self.merge([reply[0], *reply[1]], reply[0].id)
        body = (self.membership.me, self.membership.snapshot())
        self.world.call(self, seed, lambda: seed.sync(body), 2.0, done)

    def sync(self, body: Reply) -> Reply:
        """Handle MEMBERS."""
        self.merge([body[0], *body[1]], body[0].id)
        return self.membership.me, self.membership.snapshot()

    def pinged(self, body: Reply) -> Reply:
        """Handle PING."""
        self.merge([body[0], *body[1]], body[0].id)
        return self.membership.me, self.membership.updates(BROADCAST_ROWS, body[0].id)

    def _tick(self, late_s: float = 0.0) -> None:
        self.note(self.membership.tick(self.world.now, late_s))
        late_s = self.late_s()
        self.world.after(self.world.tick_s + late_s, self, lambda: self._tick(late_s))

    def _probe(self) -> None:
        world, membership = self.world, self.membership
        partner = membership.next_sync(world.now)
        if partner:
            self._sync_with(world.nodes[partner.id])
        target = membership.next_probe(world.now)
        if target:
            self._ping(world.nodes[target.id], membership.probe_timeout_s, self._finish_probe,
                       membership.busy_timeout_s)
        world.after(membership.probe_interval_s(), self, self._probe)

    def _probe_unconfirmed(self) -> None:
        membership = self.membership
        for _ in range(CONFIRM_BATCH):
            target = membership.next_unconfirmed(self.world.now)
            if target:
                self._ping(self.world.nodes[target.id], membership.probe_timeout_s, self._finish_probe,
                           membership.busy_timeout_s)
        self.world.after(CONFIRM_S, self, self._probe_unconfirmed)

    def _sync_with(self, partner: SwimNode) -> None:
        def done(reply: Reply | None) -> None:
            if reply:
                self.merge([reply[0], *reply[1]], partner.id)
        body = (self.membership.me, self.membership.snapshot())
        self.world.call(self, partner, lambda: partner.sync(body), 2.0, done)

    def _ping(
        self, target: SwimNode, timeout_s: float, done: Callable[[SwimNode, float, Reply | None], None],
        busy_s: float = 0.0
    ) -> None:
        start = self.world.now
        if target.is_running and not self.world.is_cut(self, target):
            timeout_s = max(timeout_s, busy_s)
        body = (self.membership.me, self.membership.updates(BROADCAST_ROWS, target.id))
        self.world.call(self, target, lambda: target.pinged(body), timeout_s,
                        lambda reply: done(target, self.world.now - start, reply))

    def _finish_probe(self, target: SwimNode, rtt_s: float, reply: Reply | None) -> None:
        membership, now = self.membership, self.world.now
        if reply:
            self.merge([reply[0], *reply[1]], target.id)
            membership.probe_ok(now, target.id, rtt_s)
            return
        helpers = membership.probe_failed(now, target.id)
        if not helpers:
            self.note(membership.indirect_failed(now, target.id))
            return
        results: list[bool | None] = []

        def helped(result: bool | None) -> None:
            results.append(result)
            if result:
                self.note(membership.indirect_ok(self.world.now, target.id))
            elif len(results) == len(helpers) and not any(results):
                self.note(membership.indirect_failed(self.world.now, target.id, results.count(None)))

        for helper in helpers:
            self._ping_indirect(self.world.nodes[helper.id], target, helped)

    def _ping_indirect(self, helper: SwimNode, target: SwimNode, done: Callable[[bool | None], None]) -> None:
        """Send PINGREQ. `done` gets whether the target was reached, or None if the helper does not respond."""
        if self.world.is_firewalled(self, helper):
            done(False)
            return
        wait_s = 2 * self.membership.probe_timeout_s
        answered: list[bool] = []

        def answer(result: bool | None) -> None:
            if not answered:
                answered.append(True)
                done(result)

        def pinged(_: SwimNode, rtt_s: float, reply: Reply | None) -> None:
            if reply:
                helper.merge([reply[0], *reply[1]], target.id)
            self.world.deliver(helper, self, lambda: answer(reply is not None))

        help_s = self.world.timing.probe_timeout_s
        self.world.deliver(self, helper, lambda: helper._ping(target, help_s, pinged))
        self.world.after(wait_s, self, lambda: answer(None))


class SwimWorld:
    """The clock, the network and the nodes."""

    def __init__(
        self, size: int, seed: int = 1, timing: SwimTiming | None = None, tick_s: float = TICK_S
    ) -> None:
        self.now = 1000.0
        self.rng = random.Random(seed)
        self.timing = timing or SwimTiming()
        self.tick_s = tick_s
        self.loss = 0.0
        self.duplication = 0.0
        self.delay_s: Callable[[], float] = lambda: 0.0005
        self.is_firewalled: Callable[[SwimNode, SwimNode], bool] = lambda caller, callee: False
        """A firewall: the caller cannot connect to the callee, although responses get through."""
        self.is_cut: Callable[[SwimNode, SwimNode], bool] = lambda a, b: False
        self._events: list[tuple[float, int, SwimNode, Callable[[], None]]] = []
        self._serial = count()
        self.nodes: dict[str, SwimNode] = {}
        for _ in range(size):
            self.add()

    def add(self) -> SwimNode:
        """Add a node that knows no members and is not started."""
        node = SwimNode(self, len(self.nodes), int(self.now * 1000))
        self.nodes[node.id] = node
        return node

    def introduce_all(self) -> list[SwimNode]:
        """Introduce all nodes to each other, and start them."""
        nodes = list(self.nodes.values())
        rows = [node.membership.me for node in nodes]
        for node in nodes:
            node.membership.merge(self.now, rows, "")
            node.start()
        return nodes

    def after(self, delay_s: float, node: SwimNode, event: Callable[[], None]) -> None:
        """Schedule an event at a node."""
        heapq.heappush(self._events, (self.now + delay_s, next(self._serial), node, event))

    def deliver(self, sender: SwimNode, receiver: SwimNode, event: Callable[[], None]) -> None:
        """Deliver a message, which may be lost, delayed or duplicated."""
        for _ in range(2 if self.rng.random() < self.duplication else 1):
            if self.is_cut(sender, receiver) or self.rng.random() < self.loss:
                continue
            self.after(self.delay_s() + receiver.busy_s(), receiver, event)

    def call(
        self, caller: SwimNode, callee: SwimNode, handle: Callable[[], Reply], timeout_s: float,
        done: Callable[[Reply | None], None],
    ) -> None:
        """Send a request. `done` is called exactly once, and a response after the timeout is dropped.

        A dead process refuses at once, while a dead host does not respond.
        """
        is_over: list[bool] = []

        def finish(reply: Reply | None) -> None:
            if not is_over:
                is_over.append(True)
                done(reply)

        def respond(reply: Reply) -> None:
            self.deliver(callee, caller, lambda: finish(reply))

        is_refused = (not callee.is_running and callee.refuses) or self.is_firewalled(caller, callee)
        if is_refused and not self.is_cut(caller, callee):
            self.after(2 * self.delay_s(), caller, lambda: finish(None))
            return
        self.deliver(caller, callee, lambda: respond(handle()))
        self.after(timeout_s, caller, lambda: finish(None))

    def run(self, seconds: float) -> None:
        """Advance the clock, running the events that are due."""
        end = self.now + seconds
        while self._events and self._events[0][0] <= end:
            self.now, _, node, event = heapq.heappop(self._events)
            if not node.is_running:
                continue
            if node.is_paused:
                node.waiting.append(event)
            else:
                event()
        self.now = end

    def kill(self, node: SwimNode, refuses: bool = True) -> None:
        """Kill the process, or the whole host if `refuses` is false."""
        node.is_running, node.refuses = False, refuses

    def pause(self, node: SwimNode) -> None:
        """Pause the node, like SIGSTOP."""
        node.is_paused = True

    def resume(self, node: SwimNode) -> None:
        """Resume the node, like SIGCONT, and run its held events."""
        node.is_paused = False
        waiting, node.waiting = node.waiting, []
        for event in waiting:
            self.after(0.0, node, event)

    def restart(self, node: SwimNode) -> SwimNode:
        """Return a new process with the same identity, which knows no members."""
        index = int(node.id[1:])
        again = SwimNode(self, index, int(self.now * 1000))
        self.nodes[node.id] = again
        return again

    def states(self, subject: SwimNode) -> set[str]:
        """Return the states in which the other running nodes see this one."""
        return {node.state_of(subject) for node in self.nodes.values() if node.is_running and node.id != subject.id}

    def deaths(self) -> list[tuple[float, str, str]]:
        """Return the time, observer and target of every declaration of death."""
        return [(t, node.id, change.member.id) for node in self.nodes.values()
                for t, change in node.log if change.new == "dead" and change.old != "dead"]
