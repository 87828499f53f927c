"""The kinds of scenarios. A race needs its parts to meet, so most themes leave out all that it does not need."""

import random
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from devtools.sim.machines import LARGE, MIB


class Layout(NamedTuple):
    """What a seed begins with. Replicas and parity survive equally many lost disks, so a conversion keeps that."""

    disks: tuple[int, ...]
    """For each machine. With none, its blocks are on its system drive."""
    leaves: int
    losses: int
    has_parity: bool = False
    """Whether the code is the cluster's default."""
    size_bytes: int = LARGE
    """Of each disk."""
    part_time: int = 0
    """How many of the machines, the last ones, are not always on."""

    @property
    def code(self) -> str:
        """`K+M`."""
        return f"{self.leaves}+{self.losses}"

    @property
    def options(self) -> dict[str, str]:
        """The settings of all nodes. Every timer keeps its default."""
        return {"cluster.replicas": str(self.losses + 1), "cluster.parity": self.code if self.has_parity else "off"}

    def nodes_survived(self, machines: int) -> int:
        """Return how many of this many machines a stripe survives."""
        return self.losses // -(-(self.leaves + self.losses) // machines)

    def __str__(self) -> str:
        policy = f"parity {self.code}" if self.has_parity else f"{self.losses + 1} replicas, or {self.code}"
        part_time = f", {self.part_time} of them part-time" * bool(self.part_time)
        disks = f"{', '.join(map(str, self.disks))} disks of {self.size_bytes // MIB} MiB"
        return f"machines with {disks}{part_time}, {policy}"


class Theme(NamedTuple):
    """Each mapping says how often something is chosen."""

    name: str
    layouts: Mapping[Layout, int]
    actions: Mapping[str, int]
    """Methods of `Workload`."""
    series: Sequence[tuple[int, Mapping[str, int]]]
    """They run at the same time. Each takes some steps, which are methods of `Faults`."""
    seconds: float
    """About how long a series takes, without the time that its faults last."""
    pause_s: float
    """The mean pause of a client."""
    delays: Sequence[tuple[float, float]] = ((0, 0), (0.3, 0.05), (0.1, 1), (0.05, 8))
    """Choices for `Delays.slow_share` and `Delays.slowest_s`."""
    slow_workers: Sequence[str] = ("", "", "audit", "stripe-audit", "disks", "repair", "stripe-repair", "conversion")
    """Choices for `Delays.slow_worker`."""
    is_thorough: bool = False
    """Whether the last check waits until all garbage is gone."""
    has_mirror: bool = False

    def choose_layout(self, rng: random.Random) -> Layout:
        """Return one of its layouts, with parity in about half of those that have enough disks."""
        layout = choose(self.layouts, rng)
        can_code = sum(max(1, it) for it in layout.disks) >= layout.leaves + layout.losses
        return layout._replace(has_parity=layout.has_parity or (can_code and rng.random() < 0.5))


def choose[T](weights: Mapping[T, int], rng: random.Random) -> T:
    """Return a random key."""
    return rng.choices([*weights], [*weights.values()])[0]


def some_of[T](weights: Mapping[T, int], rng: random.Random) -> dict[T, int]:
    """Keep the first key and a random part of the others (Groce et al., "Swarm Testing", 2012), or all of a few."""
    is_few = len(weights) <= 4
    return {it: weights[it] for number, it in enumerate(weights) if is_few or not number or rng.random() < 0.65}


_SMALL = 64 * MIB
_ONE_MACHINE = {Layout((3,), 2, 1): 2, Layout((4,), 2, 1, size_bytes=_SMALL): 2, Layout((4,), 3, 1): 1,
                Layout((4,), 2, 2, size_bytes=_SMALL): 1, Layout((2,), 2, 1): 1}
_THREE = {Layout((0, 0, 0), 2, 1): 1, Layout((0, 0, 0), 2, 1, size_bytes=_SMALL): 1}
_ANY = _ONE_MACHINE | {Layout((2, 2), 2, 1): 2, Layout((2, 0, 1), 2, 1, size_bytes=_SMALL): 1,
                       Layout((2, 2, 2), 4, 2): 1, Layout((0, 0, 0, 0), 2, 1): 1} | dict.fromkeys(_THREE, 2)
_ACTIONS = {"store": 10, "remove": 4, "restore": 1, "put": 6, "put_in_parts": 2, "copy": 1, "delete": 3, "convert": 4,
            "read": 3, "collect": 1, "race": 6, "recode": 1, "overtake": 1, "rename": 2, "snapshot": 2}
_FAULTS = {"wait": 2, "crash": 3, "restart": 1, "pause": 2, "partition": 3, "isolate": 1, "fill_disk": 3,
           "pull_disk": 3, "hang_disk": 1, "wrong_clock": 1, "hurry": 1, "suspend": 1}
_CHANGES = {"add_disk": 2, "join": 3, "drain": 2, "lose_machine": 1, "drain_disk": 2, "lose_disk": 2}
_RACY = (0.1, 3), (0.2, 1), (0.05, 8)

CATALOG = Theme("catalog", {}, {}, [], 0, 0)
"""Its seeds are not scenarios, but the histories of `histories.py`."""
THEMES = (
    Theme("anything", _ANY, _ACTIONS, [(4, _FAULTS), (2, _FAULTS), (2, _CHANGES)], 20, 2, is_thorough=True),
    Theme("growth", {Layout((2,), 2, 1): 2, Layout((3,), 2, 1): 1}, {"store": 5, "collect": 2, "convert": 1, "read": 1},
          [(1, {"join": 2, "join_amid_scrub": 1}), (1, {"add_disk": 1}), (2, {"hurry": 1})], 5, 0.5,
          ((0, 0), (1, 0.05)), ("",)),
    Theme("stripes", {Layout((0, 0, 0), 2, 1, True): 1, Layout((3,), 2, 1, True): 1},
          {"recode": 2, "overtake": 3, "collect": 1}, [(4, {"hurry": 1})], 0, 0.5, ((0, 0),), ("", "audit")),
    Theme("garbage", _ONE_MACHINE | dict.fromkeys(_THREE, 3),
          {"store": 6, "collect": 4, "remove": 4, "put": 2, "delete": 2, "restore": 1, "store_weakly": 2, "rename": 3,
           "snapshot": 2, "empty_trash": 2, "revive": 1},
          [(3, {"wait_a_day": 1}), (2, {"partition": 3, "suspend": 1, "pull_disk": 1, "crash": 1})], 12, 1, _RACY),
    Theme("disks", _ONE_MACHINE, _ACTIONS, [(3, _FAULTS), (3, _CHANGES | {"join": 0})], 12, 1.5),
    Theme("members", dict.fromkeys(_THREE, 2) | {Layout((0, 0, 0, 0), 2, 1): 1},
          {"store": 5, "put": 1, "convert": 1, "remove": 1, "rename": 1},
          [(2, {"join": 2, "drain": 2, "lose_machine": 1}),
           (2, {"isolate": 3, "partition": 2, "crash": 1, "pause": 1})], 8, 1.5),
    Theme("moves", {Layout((0, 0, 0), 2, 1): 2, Layout((0, 0, 0, 0), 2, 1): 1}, {"store": 6, "store_weakly": 1},
          [(1, {"join": 1}), (1, {"drain": 1}), (2, {"hurry": 1})], 3, 1, ((0, 0),), ("repair", "stripe-repair")),
    Theme("buckets", _THREE | {Layout((0, 0, 0, 0, 0), 3, 2): 2},
          {"race": 20, "put": 1, "put_in_parts": 1, "copy": 1, "delete": 1},
          [(3, {"partition": 3, "crash": 2, "pause": 2, "wrong_clock": 1})], 5, 0.15),
    Theme("mirror", {Layout((3,), 2, 1): 1}, _ACTIONS, [(3, _FAULTS)], 12, 1.5, has_mirror=True),
    CATALOG,
    Theme("absence", {Layout((0, 0, 0, 0), 2, 1): 1, Layout((0, 0, 0, 0, 0), 2, 1): 2},
          {"store": 6, "store_weakly": 1}, [(1, {"miss_pin": 1})], 0, 3, ((0, 0),), ("",)),
    Theme("lab", {Layout((0,) * 5, 2, 1, part_time=2): 2, Layout((0,) * 6, 3, 1, True, part_time=3): 2,
                  Layout((0,) * 6, 2, 1, part_time=3): 1},
          {"store": 6, "remove": 4, "collect": 3, "put": 3, "delete": 2, "rename": 2, "snapshot": 1, "restore": 1,
           "copy": 1, "read": 2},
          [(5, {"night": 1}), (2, {"holiday": 3, "give_up": 1}), (2, {"crash": 2, "partition": 2, "suspend": 1})],
          10, 2, ((0, 0), (0.3, 0.05)), ("",), is_thorough=True),
)
_TURNS = (0, 1, 2, 3, 4, 6, 5, 1, 2, 3, 6, 9, 11, 7, 10, 8)


def theme_of(seed: int) -> Theme:
    """Return the theme of a seed. Any 16 consecutive seeds have all."""
    return THEMES[_TURNS[seed % len(_TURNS)]]
