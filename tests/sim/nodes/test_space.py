"""Small disks of mixed sizes, in MiB. The block files show whether answers and reports are true."""

import random

import pytest

from devtools.sim.cluster import until
from devtools.sim.machines import MIB
from p2pfs import errors
from tests.sim.nodes.clusters import (
    await_disk,
    read,
    restart,
    start,
    store,
    stored,
    stripes_of,
    survival,
    verdict,
)


class Site:
    """A cluster with a list of sizes for each machine, and the files that its first node has stored."""

    def __init__(self, folder, sizes, **options):
        options = {"cluster__replicas": "3", "storage__chunker": "fixed-1MiB", **options}
        self.cluster = start(folder, [[it * MIB for it in own] for own in sizes], **options)
        self.node, self.files = self.cluster[0], {}
        self.await_status("healthy")

    def store(self, mib, name=None):
        receipt = store(self.node, content := random.randbytes(mib * MIB), name or f"file-{len(self.files)}")
        self.files[receipt.cid] = content
        return receipt

    def disks_survived(self, *receipts):
        """Return the least for these files, or for all."""
        return min(survival(self.cluster, cid).disks for cid in [it.cid for it in receipts] or self.files)

    def used(self):
        return sum(sum(it.blocks.values()) for it in self.cluster.drives) / MIB

    def await_used(self, mib):
        """Wait until the blocks take no more than this, apart from temporary copies that leave every disk room."""
        def is_tidy():
            room = self.node.ask("room")
            has_room = all(3 * it.free_bytes > it.used_bytes for it in room.disks)
            return self.used() - has_room * room.temporary / MIB < mib

        until(is_tidy, "the surplus copies are dropped", 180)

    def await_status(self, verdict):
        def settled():
            status = self.node.ask("status")
            is_busy = any(words in str(status.reasons) for words in ("rebalancing", "not caught up"))
            if status.verdict != verdict or is_busy or not status.audit.is_current:
                raise errors.Unready(f"{status.verdict}: {status.reasons}")
            return status

        return until(settled, f"the status is {verdict}", 180)

    def is_readable(self):
        return all(read(self.node, cid) == content for cid, content in self.files.items())


@pytest.mark.parametrize("sizes", [[[80] * 5 + [5]], [[80, 80], [80, 80], [80, 5]]], ids=["machine", "cluster"])
def test_content_survives_two_disks_after_one_is_full(folder, sizes):
    site = Site(folder, sizes, cluster__parity="4+2")
    for _ in range(3):
        receipt = site.store(16)
        is_member_late = len(sizes) > 1 and receipt.replicas == 2  # beyond the quorum, the audit makes the copy
        assert site.disks_survived(receipt) >= 2 - is_member_late
    assert site.await_status("healthy").parity.survives is None and "full" in site.node.cli("status").out
    assert site.disks_survived() == 2 and site.is_readable()


@pytest.mark.parametrize(("options", "title"), [
    ({"cluster__parity": "2+1"}, "parity or 2 replicas"), ({"cluster__replicas": "2"}, "2 replicas"),
])
def test_what_is_on_full_disks_still_survives_the_loss_of_one(folder, options, title):
    site = Site(folder, [[40] * 3], **options)
    site.store(12)
    site.await_status("healthy")
    for bay, drive in site.node.bays.items():
        drive.ballast_bytes = drive.size_bytes
        await_disk(site.node, bay, "full")
    site.await_status("degraded")
    text = site.node.cli("status", code=1).out
    assert f"Data with {title} survives the loss of any 1 disk" in text
    assert site.disks_survived() == 1


def test_a_failed_disk_leaves_room_for_writes_and_its_replacement_makes_all_healthy(folder):
    site = Site(folder, [[60] * 4], cluster__parity="3+1")
    for _ in range(3):
        site.store(33)
    site.await_status("healthy")
    a, bay = site.node, next(iter(site.node.bays))
    a.pull(failed := a.bays[bay])
    site.cluster.drives.remove(failed)
    await_disk(a, bay, "missing")
    before = site.used()
    site.await_status("at-risk")
    assert site.disks_survived(site.store(24)) == 1
    site.await_status("at-risk")
    assert site.used() - before < 2 * 24 + 1

    a.cli("disk", "forget", bay)
    site.cluster.add_drive(a, 60 * MIB, bay)
    a.reload()
    await_disk(a, bay, "ok")
    site.await_status("healthy")
    site.await_used(123 * 4 / 3 + 6)  # not earlier: the lost blocks and the missing parity would hide the surplus
    site.store(24)
    assert site.disks_survived() == 1 and site.is_readable()


@pytest.mark.parametrize("sizes", [[[64, 64, 48, 48, 40, 40]], [[56, 44], [50, 50], [60, 44]]], ids=["one", "three"])
def test_a_conversion_works_in_the_space_that_is_free(folder, sizes):
    site = Site(folder, sizes)
    cid = site.store(84).cid
    site.await_status("healthy")
    site.node.cli("convert", "--parity=4+2", "--wait")
    whole = [it for it in stripes_of(site.cluster, cid) if {*it.leaves, *it.parity} <= stored(site.cluster)]
    assert len({leaf for it in whole for leaf in it.leaves}) >= 83  # a last leaf may be left over for replicas
    site.await_used(84 * 1.6)
    site.await_status("healthy")
    assert site.disks_survived() == 2 and site.is_readable()


def test_garbage_is_not_copied(folder):
    site = Site(folder, [[64] * 6], cluster__parity="4+2")
    kept = site.store(4)
    site.store(16, "gone")
    site.await_status("healthy")
    before = site.used()
    site.node.cli("convert", "--replicas=3", "--wait", "gone")
    site.node.cli("audit", "--wait")
    restart(site.node)
    site.await_status("healthy")
    assert site.used() - before < 2 * 16 + 1  # the old parity has one copy
    assert site.disks_survived(kept) == 2


@pytest.mark.parametrize(("sizes", "options"), [
    ([[96, 48, 48, 24, 12]], {"cluster__parity": "3+1"}),
    ([[96, 48, 24, 12]], {"cluster__replicas": "2"}),
    ([[48, 24], [32, 32], [24, 24]], {"cluster__parity": "2+1"}),
], ids=["parity", "replicas", "cluster"])
def test_what_df_says_fits_and_a_full_store_is_not_healthy(folder, sizes, options):
    site = Site(folder, sizes, **options)
    fits = site.node.ask("room").fits // MIB
    for _ in range(int(0.85 * fits) // 6):
        site.store(6)
    assert (room := site.node.ask("room")).fits // MIB < 0.4 * fits or room.parity.survives is None
    with pytest.raises(errors.NoSpace):
        [site.store(1) for _ in range(100)]
    until(lambda: verdict(site.node) != "healthy", "the status is not healthy")
    assert site.is_readable()


@pytest.mark.parametrize(("sizes", "replicas"), [([16] * 3, 3), ([16] * 3, 1), ([96, 16, 16], 3)])
def test_a_conversion_to_replicas_that_would_not_fit_is_refused(folder, sizes, replicas):
    site = Site(folder, [sizes], cluster__parity="2+1")
    site.store(20)
    until(lambda: "pending" not in site.node.cli("--json", "ls").json["coding"], "all leaves are in stripes")
    site.await_status("healthy")
    refusal = site.node.cli("convert", f"--replicas={replicas}", code=errors.NoSpace.exit_code).err
    assert "3 replicas need up to 40.0 MiB more" in refusal and site.node.ask("status").conversions.pending == 0


def test_a_conversion_to_another_code_leaves_room_until_the_old_parity_is_collected(folder):
    site = Site(folder, [[24] * 6], cluster__parity="2+1")
    site.store(72)
    site.await_status("healthy")
    site.node.cli("convert", "--parity=4+2")
    until(lambda: "gc_grace" in site.node.ask("status").conversions.waits_for, "the conversion waits", 180)
    site.store(4)
    site.await_status("healthy")
    assert site.is_readable()


def test_a_store_that_got_too_few_copies_is_never_healthy(folder):
    site = Site(folder, [[32, 32, 8]])
    (small := site.node.drives[-1]).ballast_bytes = 8 * MIB
    site.store(2)
    assert verdict(site.node) == "degraded" and site.disks_survived() == 1
    small.ballast_bytes = 0
    until(lambda: verdict(site.node) == "healthy", "the status is healthy", 180)
    assert site.disks_survived() == 2


def test_status_remarks_on_the_repair_level_and_stays_healthy(folder):
    site = Site(folder, [[32] * 3], cluster__replicas="2")
    site.store(24)
    assert not site.await_status("healthy").reasons
    site.store(6)
    until(lambda: "only up to 67 %" in site.node.cli("status", code=None).out, "status remarks")
    assert "add-disk" in [it.action for it in site.await_status("healthy").advice]
    assert "63 % full; up to 67 %" in site.node.cli("df").out
