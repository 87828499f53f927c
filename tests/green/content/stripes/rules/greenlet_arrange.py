"""A node spreads the blocks of stripes that share a leaf over its real disks."""

import contextlib
import itertools
from pathlib import Path
from types import SimpleNamespace

from p2pfs.content.stripes.rules.decisions import assess
from p2pfs.content.stripes.rules.placement import place
from p2pfs.content.stripes.rules.survival import Location
from p2pfs.disks.index.stripe_index import IndexedStripe
from p2pfs.disks.set.stripe_disks import StripeDisks
from p2pfs.formats.ipld.multihash import SHA2_256, multihash
from p2pfs.formats.redundancy import Redundancy
from p2pfs.repair.remover import Kept
from p2pfs.repair.stripes.stripe_mover import LocalView, StripeMover, group_on
from tests.unit.content.stripes.rules.layouts import hosts_with, stripe_of, topology_of
from tests.unit.disks.set.machine import Machine

POLICY, ME = Redundancy(4, 2), "n0"


def test_surplus_copies_are_proposed_although_another_stripe_of_a_leaf_has_a_substitute(tmp_path: Path) -> None:
    me, *others = hosts_with([2] * 4)
    topology = topology_of([me._replace(full_disks=frozenset("1")), *others])
    for seed in itertools.count():
        first, second = stripe_of(POLICY, seed), stripe_of(POLICY, f"other {seed}")
        second = second._replace(blocks=(first.blocks[0], *second.blocks[1:]))
        planned = {it: group_on(ME, it, place(topology, it)) for it in (first, second)}
        if planned[first] == [first.blocks[0]] and planned[second][:1] == planned[first] and planned[second][1:]:
            break
    members = assess(topology, second, [{Location(ME, "0")}, *[set()] * 5]).members
    assert group_on(ME, second, members) == planned[first], "its other block is on a substitute"
    located = SimpleNamespace(of=lambda _: [{Location(id, str(members[:n].count(id)))} for n, id in enumerate(members)])

    machine, data = Machine(tmp_path, 2, copies=2), f"{seed} 0".encode()
    with contextlib.closing(machine.store):
        machine.store.put(leaf := multihash(SHA2_256, data), memoryview(data))
        here = SimpleNamespace(
            disks=machine.disks,
            on_disks=StripeDisks(machine.disks), local=SimpleNamespace(run=lambda f, *a: f(*a)),
            index=SimpleNamespace(containing=lambda _: [IndexedStripe(it, True) for it in planned]),
        )
        cluster = SimpleNamespace(id=ME, order=lambda _: tuple(topology.hosts))
        exchange = SimpleNamespace(here=here, cluster=cluster, locate=lambda *_: located)
        proposed = []
        remover = SimpleNamespace(remove=lambda proposals, *_, **__: proposed.extend(proposals) or Kept({}, {}))
        live_set = SimpleNamespace(coded_replicas=lambda _: {})
        mover = StripeMover(exchange, live_set, remover, SimpleNamespace(cutoff_ns=2**63), lambda _: None)
        view = LocalView(first, True, place(topology, first), [0], False)
        assert len(machine.copies(leaf)) == 2
        assert mover.arrange(topology, view, view.members, [], True) == ([], True)
        assert [(it.block, len(it.kept)) for it in proposed] == [(leaf, 1)]
