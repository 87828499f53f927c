"""Measures gossip traffic, failure detection, joining and placement by cluster size, using the tests' simulator."""

from collections.abc import Callable, Iterator

from devtools.scale.measure import MIB, ScaleRow, Span
from p2pfs.cluster.verbs import Table
from p2pfs.formats.placement import SHARDS, Candidate, Placement
from tests.sim.swim_world import Reply, SwimNode, SwimWorld

QUIET_S = 31.0
"""Longer than the interval between exchanges of the whole table."""
TIMEOUT_S = 90.0
TICK_S = 0.25


class CountingWorld(SwimWorld):
    """Counts the requests of all nodes and the member rows in their responses."""

    requests = rows = 0

    def call(
        self, caller: SwimNode, callee: SwimNode, handle: Callable[[], Reply], timeout_s: float,
        done: Callable[[Reply | None], None],
    ) -> None:
        """Like `SwimWorld.call`, but counting."""
        def counted() -> Reply:
            reply = handle()
            self.requests += 1
            self.rows += 1 + len(reply[1])
            return reply

        super().call(caller, callee, counted, timeout_s, done)


def gossip(members: int) -> Iterator[ScaleRow]:
    """Measure, in virtual time, a member's idle traffic and how long membership changes take to spread."""
    world = CountingWorld(members, seed=members, tick_s=TICK_S)
    with Span() as span:
        nodes = world.introduce_all()
        world.run(5.0)
        world.requests = world.rows = 0
        world.run(QUIET_S)
    me = nodes[0].membership.me._replace(
        id="i" * 52, version="0.1.0", used_bytes=10**12, free_bytes=10**12, incarnation=1_790_000_000_000
    )
    row_bytes = len(Table(me, [me, me]).to_body()) - len(Table(me, [me]).to_body())
    a_member_second = members * QUIET_S
    # A request is as long as its response, since both sides send their broadcasts or their table.
    yield ScaleRow("membership: messages a member", members, 2 * world.requests / a_member_second, "1/s")
    yield ScaleRow(
        "membership: traffic a member",
        members,
        2 * world.rows * row_bytes / a_member_second / 1024,
        "KiB/s",
        f"rows of {row_bytes} bytes",
    )
    yield ScaleRow("membership: one second of all members", members, span.cpu_s / (5.0 + QUIET_S), "s CPU", "simulated")
    victim, start = nodes[members // 2], world.now
    world.kill(victim)
    yield ScaleRow("membership: a killed one is dead for all", members, _until(world, victim, {"dead"}, start), "s")
    new, start = world.add(), world.now
    new.start()
    new.join(nodes[0])
    yield ScaleRow("membership: a new one is known to all", members, _until(world, new, {"alive"}, start), "s")


def _until(world: SwimWorld, member: SwimNode, states: set[str], since: float) -> float:
    """Return the seconds until all other members see `member` in these states."""
    while world.states(member) != states:
        if world.now - since > TIMEOUT_S:
            raise TimeoutError(f"not all hold {member.id} for {states} after {TIMEOUT_S} s")
        world.run(0.1)
    return world.now - since


def orders(members: int) -> Iterator[ScaleRow]:
    """Measure computing the placement order of the members for one shard and for all shards."""
    candidates = [Candidate(f"{number:052}", 1.0, "") for number in range(members)]
    with Span() as span:
        Placement(candidates).order(0)
    yield ScaleRow("placement: the first order, all members new", members, 1000 * span.cpu_s, "ms CPU",
              f"memory {span.memory_bytes / MIB:+.1f} MiB")
    with Span() as span:
        placed = Placement(candidates)
        for shard in range(SHARDS):
            placed.order(shard)
    yield ScaleRow("placement: all orders, after a change", members, 1000 * span.cpu_s, "ms CPU",
              f"memory {span.memory_bytes / MIB:+.1f} MiB")
