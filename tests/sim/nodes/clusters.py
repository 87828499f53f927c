"""What the tests in this directory share."""

import contextlib
import io
import itertools
import logging
import os
import random
import re

import gevent

from devtools.sim.census import Losses
from devtools.sim.cluster import HOUR_S, MINUTE_S, Cluster, pass_time, until
from devtools.sim.drives import DRIVES
from devtools.sim.loop import LOOP, in_background
from p2pfs import errors, metrics
from p2pfs.formats.ipld.multihash import SHA2_256, multihash, shard_of

LEAF_BYTES = 256 * 1024
ONE_COPY = {"cluster__replicas": "1", "cluster__write_quorum": "1"}


def start(folder, disks, **options):
    """Return a cluster with a machine for each number of disks or list of sizes. It keeps two replicas."""
    cluster = Cluster(folder, **{"cluster__replicas": "2", **options})
    for count in disks:
        cluster.add_machine(count)
    until(lambda: all(it.ask("status").members["alive"] == len(disks) for it in cluster), "the nodes have met")
    return cluster


def stop(*machines):
    """Stop them cleanly."""
    for machine in machines:
        machine.stop()
        assert not machine.process.error


def boot(*machines):
    for machine in machines:
        machine.start()


def restart(*machines):
    stop(*machines)
    boot(*machines)


def leaves(count):
    """Return new content of this many leaves."""
    return os.urandom(count * LEAF_BYTES)


def leaf_on(*machines):
    """Return a small content whose first owners are these machines."""
    ids, order = tuple(it.engine.cluster.id for it in machines), machines[0].engine.cluster.order
    return next(it for it in iter(lambda: os.urandom(999), None) if order(shard_of(block_of(it)))[: len(ids)] == ids)


def block_of(content):
    return multihash(SHA2_256, content)


def store(machine, content, name="file", **options):
    """Return the receipt."""
    return machine.ask("store", io.BytesIO(content), name=name, **options)


def store_files(machine, folder, name, count=30):
    (source := folder / name).mkdir()
    files = {f"{name}/{number}": os.urandom(2000) for number in range(count)}
    for path, data in files.items():
        (folder / path).write_bytes(data)
    machine.ask("store", source)
    return files


def pin(machine, *names):
    """Store small files, whose content follows from their names."""
    for name in names:
        store(machine, name.encode() * 1000, name)


def pins(machine):
    """Return the names of such files, after reading them."""
    assert all(read(machine, name) == name.encode() * 1000 for name in names(machine))
    return names(machine)


def survival(cluster, cid):
    """Return what some content survives, by the block files."""
    census = cluster.promises.census
    return census.survival(census.blocks_of(cid))


def promise(cluster, cid, disks=1, nodes=1):
    """End the run as soon as a removal makes this content survive less."""
    return cluster.promises.make(str(cid), cid, Losses(disks, nodes), len(cluster.promises.lost))


def read(machine, ref):
    return b"".join(machine.ask("read", ref))


def blocks_of(cluster, cid):
    """Return the blocks of some content, with its root first."""
    return cluster.promises.census.blocks_of(cid)


def stripes_of(cluster, cid):
    """Return every stripe that was ever written for a leaf of some content."""
    by_leaf = cluster.promises.census._stripes
    return list(dict.fromkeys(it for block in blocks_of(cluster, cid) for it in by_leaf.get(block, ())))


def layout(cluster):
    """Return a machine's name and a block for each block file."""
    return {(drive.machine, block) for drive in cluster.drives for block in drive.blocks}


def stored(cluster):
    """Return the blocks that any drive has."""
    return {block for drive in cluster.drives for block in drive.blocks}


def planned(cluster, cid, replicas=2):
    """Return the `layout` that a file should have, in the view of the first machine."""
    view, (root, *rest) = cluster[0].engine.cluster, blocks_of(cluster, cid)
    name_of = {it.id: it.name for it in view.members()}
    owned = {(name_of[id], it) for it in rest for id in view.placement.owners(shard_of(it), replicas)}
    return owned | {(it.name, root) for it in cluster}


class Moves:
    """Lists the block files that are written and removed from now on, as in `layout`."""

    def __init__(self):
        self.written, self.removed = [], []
        DRIVES.observers.append(
            lambda drive, block, is_added: (self.written if is_added else self.removed).append((drive.machine, block))
        )


def state(observer, machine):
    return next((it.state for it in observer.ask("peers") if it.name == machine.name), None)


def kill(cluster, *machines):
    """Return once all others take these machines for dead, or for away."""
    for machine in machines:
        machine.crash()
    until(lambda: all(state(it, off) in ("dead", "away") for it in cluster.running for off in machines), "they are off")


def audit_all(cluster):
    """Have all nodes examine everything, at the same time."""
    for wait in [in_background(lambda it=it: it.ask("audit", wait=True)) for it in cluster]:
        wait()


def pass_out_after():
    """Let dead members lose their shards, and the others repair them."""
    pass_time(11 * MINUTE_S)
    gevent.sleep(5)


def collect(*machines):
    """Let `gc_grace` pass, and have the nodes collect garbage. Return why that is held up, or an empty string."""
    pass_time(25 * HOUR_S)
    return "".join(it.cli("--json", "gc", code=None).json["held_up"] or "" for it in machines)


def watch_log(machine):
    """Return a list that gets the level and the text of what the node logs from now on."""
    def note(record):
        if LOOP.process.name == machine.name:
            lines.append(f"{record.levelname.lower()} {record.getMessage()}")

    lines, handler = [], logging.Handler()
    handler.emit = note
    logging.root.addHandler(handler)
    return lines


def gauge(machine, name):
    """Return the sum of a metric that a node computes when it is asked."""
    values = re.findall(rf"^p2pfs_{name}\b.* (\S+)$", machine.ask("metrics"), re.MULTILINE)
    assert values
    return sum(map(float, values))


def total(metric, *labels):
    """Return a counter, which all nodes share, for the labels that begin with these."""
    return sum(value for its, value in metric.samples() if its[: len(labels)] == labels)


def requests(verb):
    return total(metrics.REQUESTS, verb)


def names(machine):
    return {it.name for it in machine.ask("pins")}


def verdict(machine):
    return machine.ask("status").verdict


def reasons(machine):
    return "\n".join(machine.ask("status").reasons)


def advised(machine, only_if="", action="run"):
    """Return the arguments of the commands that `status` advises."""
    return [it.command[1:] for it in machine.ask("status").advice if (it.action, it.only_if) == (action, only_if)]


def await_healthy(*machines, voters=None, seconds=90):
    def is_healthy(status):
        if status.verdict != "healthy":
            raise errors.Unready(f"{status.node}: {status.reasons}")  # for the message of a failure
        return voters is None or (status.ledger and len(status.ledger.voters) == voters)

    until(lambda: all(is_healthy(it.ask("status")) for it in machines), f"all are healthy, {voters=}", seconds)


def await_problem(machine, words):
    def is_reported():
        status = machine.ask("status")
        return status.verdict != "healthy" and any(words in it for it in status.reasons)

    until(is_reported, f"{machine} reports: {words}")


def await_disk(machine, bay, state):
    until(lambda: (str(bay), state) in ((it.path, it.state) for it in machine.ask("disks", cluster=False)), state)


class PausingSource(io.BytesIO):
    """Content that calls `on_pause` before it returns the bytes from `pause_at` on."""

    def __init__(self, content, pause_at, on_pause):
        super().__init__(content)
        self._pause_at, self._on_pause = pause_at, on_pause

    def read(self, size=-1):
        if (left := self._pause_at - self.tell()) == 0:
            self._on_pause()
        return super().read(left if left > 0 and not 0 <= size < left else size)

    read1 = read

    def readinto(self, view):
        data = self.read(len(view))
        view[: len(data)] = data
        return len(data)


@contextlib.contextmanager
def under_load(machine, files, may_fail=()):
    """Store some more files, and keep reading all of them. `files` has the content by CID, and grows.

    Only a store may fail, and only with one of these errors.
    """
    def use():
        for number in itertools.count():
            if number < 4:
                with contextlib.suppress(*may_fail):
                    content = leaves(4)
                    files[store(machine, content, f"meanwhile-{number}").cid] = content
            cid = random.choice(list(files))
            assert read(machine, cid) == files[cid]
            if is_over:
                return
            gevent.sleep(0.3 if number < 4 else 2)

    is_over, using = False, in_background(use)
    yield
    is_over = True
    using()
