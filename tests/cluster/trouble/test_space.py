"""Real nodes with small disks of mixed sizes. The block files show whether answers and reports are true."""

from __future__ import annotations

import contextlib
import os
import random
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest

from devtools.chaos.drives import fill
from devtools.harness.cluster import Cluster, wait_until
from devtools.harness.disk_census import DiskCensus, count_root, count_stripes
from devtools.harness.parity import pin_maps
from devtools.harness.processes import run
from p2pfs import Client, errors
from p2pfs.core.ipld.cid import CID
from tests.cluster.trouble.disk_folders import await_state, configure
from tests.cluster.trouble.disks import content

MIB = 1024 * 1024
WAIT_S = 180

pytestmark = [pytest.mark.skipif(os.geteuid() != 0, reason="mounting a disk takes root"), pytest.mark.timeout(900)]


class Site:
    """A cluster whose disks are file systems of the given sizes in MiB, one list for each node."""

    def __init__(self, folder: Path, stack: contextlib.ExitStack, sizes: Sequence[Sequence[int]], **options: str):
        self.cluster = Cluster(folder, len(sizes), storage__disk_timeout="60s", **options)
        self.node = self.cluster[0]
        self.disks = [
            [folder / f"{node.name}-{number}" for number in range(len(own))]
            for node, own in zip(self.cluster, sizes, strict=True)
        ]
        self.files: dict[CID, bytes] = {}
        self._stack = stack
        for node, disks, own in zip(self.cluster, self.disks, sizes, strict=True):
            for disk, size in zip(disks, own, strict=True):
                self.mount(disk, size)
            configure(node, disks)
        self.cluster.start()

    def mount(self, disk: Path, size: int) -> None:
        disk.mkdir(exist_ok=True)
        run("mount", "-t", "tmpfs", "-o", f"size={size}m", "none", str(disk))
        self._stack.callback(lambda: os.path.ismount(disk) and run("umount", "--lazy", str(disk)))

    def fail(self, disk: Path) -> None:
        run("umount", "--lazy", str(disk))
        await_state(self.node, disk, "missing")

    def replace(self, disk: Path, size: int) -> None:
        self.node.cli("disk", "forget", str(disk))
        self.mount(disk, size)
        configure(self.node, self.disks[0])
        await_state(self.node, disk, "ok")

    def store(self, mebibytes: int, **options) -> CID:
        (path := self.node.folder / f"file-{len(self.files)}").write_bytes(data := random.randbytes(mebibytes * MIB))
        with Client(str(self.node.control)) as client:
            self.receipt = client.store(path, **options)
        path.unlink()
        self.files[self.receipt.cid] = data
        return self.receipt.cid

    def census(self):
        return [DiskCensus().disk(node.data_dir, node.name) for node in self.cluster]

    def disks_survived(self, root: CID) -> int:
        """Return how many disks the content can lose, whichever they are."""
        census = self.census()
        survived = {}
        for stripe in count_stripes(census, pin_maps(self.node)).stripes:
            survived |= {leaf: max(survived.get(leaf, -1), stripe.disks_survived) for leaf in stripe.leaves}
        counted = count_root(census, root)
        return min(
            max(survived.get(block, -1), sum(len(it.folders.get(block, ())) for it in census) - 1)
            for block in (*counted.leaves, *counted.branches)
        )

    def used(self) -> float:
        """Return the size of all block files in MiB."""
        total = 0
        for path in (path for disks in self.disks for disk in disks for path in disk.glob("blocks/*/*")):
            with contextlib.suppress(FileNotFoundError):
                total += path.stat().st_size
        return total / MIB

    def room(self):
        with Client(str(self.node.control)) as client:
            return client.room()

    def await_used(self, mebibytes: float) -> None:
        """Wait until the blocks take no more than this, apart from temporary copies that leave every disk room."""
        def is_tidy() -> bool:
            room = self.room()
            has_room = all(3 * it.free_bytes > it.used_bytes for it in room.disks)
            return self.used() - has_room * room.temporary / MIB < mebibytes

        wait_until(is_tidy, WAIT_S, "the surplus copies are dropped")

    def await_status(self, verdict: str) -> dict:
        def settled():
            status = self.node.status()
            reasons = " ".join(status["reasons"])  # they are gathered before the audit's state is read
            is_busy = not status["audit"]["is_current"] or "rebalancing" in reasons or "not caught up" in reasons
            return status["verdict"] == verdict and not is_busy and status

        try:
            return wait_until(settled, WAIT_S, f"the status is {verdict}")
        except TimeoutError as error:
            raise AssertionError(self.node.cli("status", check=False).stdout) from error

    def assert_readable(self) -> None:
        assert [cid for cid, data in self.files.items() if content(self.node, cid) != data] == []


@pytest.fixture
def new_site(tmp_path: Path) -> Iterator:
    sites = []
    with contextlib.ExitStack() as stack:
        try:
            yield lambda *sizes, **options: sites.append(Site(tmp_path, stack, sizes, **options)) or sites[-1]
        finally:
            for site in sites:
                site.cluster.close()


@pytest.mark.parametrize("sizes", [[[80] * 5 + [5]], [[80, 80], [80, 80], [80, 5]]], ids=["machine", "cluster"])
def test_content_survives_two_disks_after_one_is_full(new_site, sizes):
    site = new_site(*sizes, cluster__parity="4+2")
    site.await_status("healthy")
    for _ in range(3):
        root = site.store(16)
        is_member_late = len(sizes) > 1 and site.receipt.replicas == 2  # beyond the quorum, the audit makes the copy
        assert site.disks_survived(root) >= 2 - is_member_late
    status = site.await_status("healthy")
    assert status["parity"]["survives"] is None
    assert "full" in site.node.cli("status").stdout
    assert [site.disks_survived(root) for root in site.files] == [2, 2, 2]
    site.assert_readable()


def test_a_failed_disk_leaves_room_for_writes_and_its_replacement_makes_all_healthy(new_site):
    site = new_site([60] * 4, cluster__parity="3+1")
    for _ in range(3):
        site.store(33)
    site.await_status("healthy")
    site.fail(site.disks[0][0])
    before = site.used()
    site.await_status("at-risk")
    root = site.store(24)
    assert site.disks_survived(root) == 1
    site.await_status("at-risk")
    assert site.used() - before < 2 * 24 + 1

    site.replace(site.disks[0][0], 60)
    site.await_status("healthy")
    site.await_used(123 * 4 / 3 + 6)  # not earlier: the lost blocks and the missing parity would hide the surplus
    site.store(24)
    assert {site.disks_survived(root) for root in site.files} == {1}
    site.assert_readable()


@pytest.mark.parametrize("sizes", [
    pytest.param([[64, 64, 48, 48, 40, 40]], id="machine"),
    pytest.param([[56, 44], [50, 50], [60, 44]], id="cluster", marks=pytest.mark.slow),
])
def test_a_conversion_works_in_the_space_that_is_free(new_site, sizes):
    site = new_site(*sizes)
    site.store(84)
    site.await_status("healthy")
    site.node.cli("convert", "--parity=4+2", "--wait", timeout=3 * WAIT_S)
    stripes = count_stripes(site.census(), pin_maps(site.node)).stripes
    assert len({leaf for it in stripes for leaf in it.leaves}) >= 83  # a last leaf may be left over for replicas
    assert all(places for it in stripes for places in it.places.values())
    site.await_used(84 * 1.6)
    site.await_status("healthy")
    assert {site.disks_survived(root) for root in site.files} == {2}
    site.assert_readable()


def test_garbage_is_not_copied(new_site):
    site = new_site([64] * 6, cluster__parity="4+2", storage__gc_grace="1h")
    kept = site.store(4)
    site.store(16, name="gone")
    site.await_status("healthy")
    before = site.used()
    site.node.cli("convert", "--replicas=3", "--wait", "gone")
    site.node.cli("audit", "--wait")
    site.node.stop()
    site.node.start()
    site.await_status("healthy")
    assert site.used() - before < 2 * 16 + 1  # the old parity has one copy
    assert site.disks_survived(kept) == 2


@pytest.mark.parametrize(("sizes", "options"), [
    ([[96, 48, 48, 24, 12]], {"cluster__parity": "3+1"}),
    ([[96, 48, 24, 12]], {"cluster__replicas": "2"}),
    ([[48, 24], [32, 32], [24, 24]], {"cluster__parity": "2+1"}),
], ids=["parity", "replicas", "cluster"])
def test_what_df_says_fits_and_a_full_store_is_not_healthy(new_site, sizes, options):
    site = new_site(*sizes, **options)
    site.await_status("healthy")
    fits = site.room().fits // MIB
    for _ in range(int(0.85 * fits) // 6):
        site.store(6)
    assert site.room().fits // MIB < 0.4 * fits or site.room().parity.survives is None
    with pytest.raises(errors.NoSpace):
        [site.store(1) for _ in range(100)]
    wait_until(lambda: site.node.status()["verdict"] != "healthy", WAIT_S, "the status is not healthy")
    site.assert_readable()


@pytest.mark.parametrize(("sizes", "replicas"), [([16] * 3, 3), ([16] * 3, 1), ([96, 16, 16], 3)])
def test_a_conversion_to_replicas_that_would_not_fit_is_refused(new_site, sizes, replicas):
    site = new_site(sizes, cluster__parity="2+1")
    site.store(20)
    wait_until(lambda: "pending" not in site.node.json("ls")[0]["coding"], WAIT_S, "all leaves are in stripes")
    site.await_status("healthy")
    done = site.node.cli("convert", f"--replicas={replicas}", check=False)
    assert done.returncode == errors.NoSpace.exit_code and "3 replicas need up to 40.0 MiB more" in done.stderr
    assert site.node.status()["conversions"]["pending"] == 0


def test_a_conversion_to_another_code_leaves_room_until_the_old_parity_is_collected(new_site):
    site = new_site([24] * 6, cluster__parity="2+1")
    site.store(72)
    site.await_status("healthy")
    site.node.cli("convert", "--parity=4+2")
    wait_until(lambda: "gc_grace" in site.node.status()["conversions"]["waits_for"], WAIT_S, "the conversion waits")
    site.store(4)
    site.await_status("healthy")
    site.assert_readable()


def test_a_store_that_got_too_few_copies_is_never_healthy(new_site):
    site = new_site([32, 32, 8])
    site.await_status("healthy")
    fill(ballast := site.disks[0][2] / "ballast")
    root = site.store(2)
    assert site.node.status()["verdict"] == "degraded" and site.disks_survived(root) == 1
    ballast.unlink()
    wait_until(lambda: site.node.status()["verdict"] == "healthy", WAIT_S, "the status is healthy")
    assert site.disks_survived(root) == 2


def test_status_remarks_on_the_repair_level_and_stays_healthy(new_site):
    site = new_site([32] * 3, cluster__replicas="2")
    site.store(24)
    assert not site.await_status("healthy")["reasons"]
    site.store(6)
    wait_until(lambda: "only up to 67 %" in site.node.cli("status", check=False).stdout, WAIT_S, "status remarks")
    assert "add-disk" in [it["action"] for it in site.await_status("healthy")["advice"]]
    assert "63 % full; up to 67 %" in site.node.cli("df").stdout
