"""What has to be true of a cluster at rest. Each method ends the run if it is not."""

import random

from devtools.harness.key_clients import BUCKETS
from devtools.sim import workload
from devtools.sim.census import Losses, short
from devtools.sim.cluster import DAY_S, HOUR_S, Cluster, pass_time, until
from devtools.sim.drives import Drive
from devtools.sim.faults import SKEWS_S
from devtools.sim.machines import Machine
from devtools.sim.runner import fail
from devtools.sim.themes import Layout
from devtools.sim.workload import BUCKET, Unanswered, Workload
from p2pfs import errors
from p2pfs.admin.status_verbs import Status
from p2pfs.formats.ipld.multihash import Multihash
from p2pfs.formats.redundancy import Coding


class Checks:
    """The checks of one run."""

    def __init__(self, cluster: Cluster, layout: Layout, load: Workload, rng: random.Random) -> None:
        self._cluster, self._layout, self._workload, self._rng = cluster, layout, load, rng
        self._promises = cluster.promises

    def note_status(self, status: Status, is_at_rest: bool = False) -> None:
        """What a healthy status claims has to stay true. Amid faults it may lag, so it binds as far as it is true."""
        if status.verdict == "healthy":
            losses, survival = self._layout.losses, status.stripes and status.stripes.survival
            if sorted(len(it.bays) < 2 for it in self._cluster) == [False, True]:  # no place for every third replica
                losses = min(losses, max(status.replicas_possible - 1, survival.disks if survival else 0))
            nodes = min(losses, len(self._cluster.machines) - 1, survival.nodes if survival else losses)
            self._promises.raise_to(Losses(losses, nodes), "a healthy status", is_binding=is_at_rest)

    def check_health(self) -> None:
        """Repair ends, and then `healthy` is true."""
        self._cluster.settle()
        machine = self._rng.choice(self._cluster.machines)
        self.note_status(machine.ask("status"), is_at_rest=True)
        self._promises.check("healthy", "the cluster is at rest")
        self._check_service(machine)

    def _check_service(self, machine: Machine) -> None:
        try:
            for item in (it for versions in self._workload.items.values() for it in versions):
                workload.read(machine, item)
            self._workload.store(machine, self._rng.randbytes(workload.LEAF_BYTES + 100_000))
        except (errors.P2pfsError, Unanswered) as error:
            fail("healthy", f"{machine} is healthy, but: {error!r}")

    def check_night(self) -> None:
        """Without the part-time machines, the others are healthy, serve everything, and free their garbage."""
        cluster, absent = self._cluster, self._cluster.part_time
        servers = [it for it in cluster if it not in absent]
        for machine in absent:
            machine.stop()
        until(lambda: all(len(it.engine.cluster.away) == len(absent) for it in servers), "they count as away")
        until(lambda: all(it.ask("status").verdict == "healthy" for it in servers), "all are healthy", check="heals")
        self._check_service(machine := self._rng.choice(servers))
        if name := next((it for it in self._workload.items if not it.startswith("s3://")), None):
            self._workload.remove(machine, name)
        self._check_collected([drive for it in servers for drive in it.drives])
        for machine in absent:
            machine.start()
        cluster.settle()

    def check_names(self) -> None:
        """Each key's history is linearizable, and no name has vanished or come back."""
        machine, load = self._rng.choice(self._cluster.machines), self._workload
        for path, requests in load.races.check(lambda *request: workload.send(machine, *request)).items():
            fail("linearizable", "\n".join([f"no order fits the requests for {path}", *map(str, requests)]))

        def wrong_names() -> list[str]:
            names = {*(it.name for it in machine.ask("pins")), *self._objects(machine)}
            return sorted((load.items.keys() - names) | (load.removed.keys() & names))

        if wrong_names():
            pass_time(HOUR_S)  # pins spread in the background
        if wrong := wrong_names():
            fail("listed", f"{machine} is wrong about {wrong}")

    def _objects(self, machine: Machine) -> list[str]:
        objects = machine.ask("objects", f"s3://{BUCKET}/") if self._workload.has_buckets else ()
        return [f"s3://{BUCKET}/{it.name}" for it in objects]

    def check_mirror(self, mirror: Cluster, name: str) -> None:
        """A mirror has everything, even after its garbage is collected. It has no master key to decrypt with."""
        machine = mirror[0]
        until(lambda: not machine.ask("sync_mirror", name, wait=True).mirror.error, "the mirror has caught up")
        pass_time(DAY_S + HOUR_S)
        for versions in self._workload.items.values():
            for item in (it for it in versions if it.promise):
                if (survival := mirror.promises.census.survival(item.promise.blocks)).disks < 0:
                    fail("mirrored", f"at the mirror, {item.promise.name} survives {survival}")

    def check_garbage(self) -> None:
        """After `gc_grace`, only referenced blocks are left, and nothing moves any more."""
        self._check_collected(self._cluster.drives)
        for _ in range(4):
            changes = self._promises.changes
            pass_time(HOUR_S)
            if changes == self._promises.changes:
                return
        fail("ends", "blocks keep moving")

    def _check_collected(self, drives: list[Drive]) -> None:
        """Stripes stay for a live leaf whose replica is on another drive, since nobody can vouch for that."""
        self._abort_uploads()
        census, absent = self._promises.census, [it for it in self._cluster.drives if it not in drives]
        for seconds in (DAY_S + HOUR_S, *[max(SKEWS_S)] * 5):
            pass_time(seconds)
            needed = self._referenced()
            for map_block in census.maps_of(block for it in absent for block in needed & it.blocks.keys()):
                needed.update(census.blocks_of_map(map_block))
            garbage = [f"{short(it)} on {on.name}" for on in drives for it in on.blocks.keys() - needed]
            if not garbage:
                return
        fail("collected", ", ".join(garbage))

    def _abort_uploads(self) -> None:
        machine = self._cluster[0]
        for bucket in (BUCKET, *BUCKETS) if self._workload.has_buckets else ():
            listing = workload.require(machine, "GET", f"/{bucket}", query={"uploads": ""})
            for key, id in zip(listing.texts("}Key"), listing.texts("}UploadId"), strict=True):
                workload.require(machine, "DELETE", f"/{bucket}/{key}", query={"uploadId": id})

    def _referenced(self) -> set[Multihash]:
        machine, census, blocks = self._cluster[0], self._promises.census, set[Multihash]()
        stats = [machine.ask("stat", it) for it in self._objects(machine)]
        records = [(it.cid, it.coding) for it in (*machine.ask("pins"), *stats)]
        for bucket in BUCKETS if self._workload.has_buckets else ():
            records += [(it.cid, None) for it in machine.ask("objects", f"s3://{bucket}/", versions=True) if it.cid]
        for root, coding in records:
            blocks.update(census.blocks_of(root))
            if coding and (map_root := Coding.parse(coding).map):
                blocks.update(census.blocks_of_map(map_root.multihash))
        return blocks
