"""Checks which blocks are repaired, and how quickly, when a node is lost, returns or flaps."""

from __future__ import annotations

import signal
import time
from pathlib import Path

import pytest

from devtools.harness.cluster import Cluster, wait_until
from devtools.harness.disk_census import DiskCensus
from tests.cluster.trouble.disks import (
    MIB,
    branches,
    content,
    disks,
    id_of,
    is_settled,
    leaves,
    make_file,
    over_replicated,
    owned_blocks,
    peers,
    placement,
    requests,
    state,
    store,
    total,
    under_replicated,
)

TIMEOUT_S = 60.0
FLAPS = 4
RECHECK_S = 2.0
"""An audit that found a problem rechecks the affected shards after this time (`RECHECK_S`)."""


def four(folder: Path, out_after: str, **options: str) -> Cluster:
    """Return a cluster of four nodes with two replicas."""
    return Cluster(folder, 4, **{
        "cluster__replicas": "2", "cluster__write_quorum": "2", "repair__out_after": out_after,
        "repair__sync_interval": "500ms", **options,
    })


def test_each_new_owner_fetches_its_share_of_a_lost_node(tmp_path: Path) -> None:
    """`make bench ARGS=heal` measures how long this takes."""
    with four(tmp_path, "2s", repair__rate="4MiB") as cluster:
        living, lost = list(cluster)[:3], cluster[3]
        roots = [store(cluster[number % 4], make_file(tmp_path / f"f{number}", 12 * MIB)) for number in range(4)]
        wait_until(lambda: not under_replicated(disks(cluster), roots, 2), TIMEOUT_S, "all copies are there at first")
        sizes = leaves(disks(cluster), roots)
        rows = peers(living[0])
        before, after = placement(rows), placement([row for row in rows if row.name != lost.name])
        to_fetch = [
            sum(sizes[leaf] for leaf in owned_blocks(sizes, after, row.id, 2) - owned_blocks(sizes, before, row.id, 2))
            for node in living for row in rows if row.name == node.name
        ]
        truth = DiskCensus()
        disks(living, truth)  # warm the cache, so that the checks below hash only new blocks
        repaired = [node.metric("p2pfs_bytes_repaired_total") for node in living]
        lost.kill()
        wait_until(lambda: not under_replicated(disks(living, truth), roots, 2), 60, "all is back")
        assert sum(to_fetch) > 8 * MIB
        wait_until(lambda: all(is_settled(node) for node in living), 60, "they know that all is well")
        # Each node fetched exactly the blocks that it newly owns. Earlier repairs are copies that a store left out.
        assert [
            node.metric("p2pfs_bytes_repaired_total") - earlier for node, earlier in zip(living, repaired, strict=True)
        ] == to_fetch


def test_returning_node_fetches_only_missed_blocks(tmp_path: Path) -> None:
    with four(tmp_path, "10m") as cluster:
        others, absent = list(cluster)[:3], cluster[3]
        old = store(cluster[0], make_file(tmp_path / "old", 8 * MIB))
        wait_until(lambda: not under_replicated(disks(cluster), [old], 2), TIMEOUT_S, "all copies are there at first")
        wait_until(lambda: all(is_settled(node) for node in cluster), TIMEOUT_S, "the audits are at rest")
        was_repaired = total(others, "p2pfs_blocks_repaired_total")
        absent.kill()
        for node in others:
            wait_until(lambda node=node: state(node, absent) == "dead", 60, f"{node.name} notices")
        data = make_file(tmp_path / "new", 8 * MIB).read_bytes()
        new = store(cluster[1], tmp_path / "new")
        audits = [node.metric("p2pfs_audits_total") for node in others]
        for node in others:
            node.cli("audit", "--wait")  # even an audit repairs nothing, because the dead node still owns its shards
        assert all(node.metric("p2pfs_audits_total") > previous for node, previous in zip(others, audits, strict=True))

        absent.start()
        census = disks(cluster)
        missed = owned_blocks(leaves(census, [new]), placement(peers(cluster[0])), id_of(cluster[0], absent), 2)
        assert missed
        wait_until(lambda: missed <= disks([absent])[0].blocks.keys(), TIMEOUT_S, "it has the leaves that it missed")
        wait_until(lambda: branches(census, [new]) <= disks([absent])[0].blocks.keys(), 60, "and the branches")
        wait_until(lambda: all(is_settled(node) for node in cluster), TIMEOUT_S, "the audits are at rest again")
        assert total(others, "p2pfs_blocks_repaired_total") == was_repaired
        assert absent.metric("p2pfs_blocks_repaired_total") <= len(missed) + len(branches(census, [new]))
        wait_until(lambda: over_replicated(disks(cluster), [new], 2) == 0, 60, "who stood in for it gave that up")
        assert content(absent, new) == data


@pytest.mark.parametrize("fault", [pytest.param("kill", marks=pytest.mark.slow), "pause"])
def test_a_node_that_flaps_causes_no_storm(tmp_path: Path, fault: str) -> None:
    quick = {"repair__probe_interval": "200ms", "repair__probe_timeout": "200ms", "repair__suspicion_min": "600ms"}
    with four(tmp_path, "60s", **quick) as cluster:
        others, flapping = list(cluster)[:3], cluster[3]
        root = store(cluster[0], make_file(tmp_path / "f", 16 * MIB))
        wait_until(lambda: not under_replicated(disks(cluster), [root], 2), TIMEOUT_S, "all copies are there at first")
        wait_until(lambda: all(is_settled(node) for node in cluster), TIMEOUT_S, "the audits are at rest")
        repaired = total(others, "p2pfs_bytes_repaired_total")
        baseline, begin = [requests(node, "HAVE") for node in others], time.monotonic()
        for _ in range(FLAPS):
            if fault == "kill":
                flapping.kill()
            else:
                flapping.signal(signal.SIGSTOP)
            wait_until(lambda: state(cluster[1], flapping) == "dead", 60, "it counts as dead")
            if fault == "kill":
                flapping.start()
            else:
                flapping.signal(signal.SIGCONT)
            wait_until(lambda: state(cluster[1], flapping) == "alive", 60, "it is back")
        wait_until(lambda: all(is_settled(node) for node in cluster), TIMEOUT_S, "the audits are at rest again")
        elapsed_s = time.monotonic() - begin
        assert total(others, "p2pfs_bytes_repaired_total") == repaired
        assert under_replicated(disks(cluster), [root], 2) == 0
        # Each of the three other nodes audits after every change, and every 2 s while replicas are unreachable. An
        # audit sends at most two rounds of HAVE: to the owners, then to all. A storm would be a request per block or
        # replica.
        limit = 3 * 2 * (elapsed_s / RECHECK_S + 2 * (FLAPS + 1))
        for node, previous in zip(others, baseline, strict=True):
            assert requests(node, "HAVE") - previous <= limit
