"""23ca276 neither announces full disks nor knows those of others. Upgraded nodes spread its stripes again."""

import contextlib
import json
import os
import random
from pathlib import Path

import pytest

from devtools.harness.checkout import checkout, is_in_history
from devtools.harness.cluster import Cluster, Node
from devtools.harness.parity import StripeWatch
from devtools.harness.processes import run
from p2pfs.formats.ipld.cid import CID
from tests.cluster.trouble.disk_folders import await_state, make_disks
from tests.cluster.trouble.disks import content
from tests.released.mixed import own_cli, upgrade_all, use

RELEASE = "23ca276d"
MIB = 1024 * 1024
WAIT_S = 120
pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(900),
    pytest.mark.skipif(not is_in_history(RELEASE), reason=f"git has no commit {RELEASE}"),
    pytest.mark.skipif(os.geteuid() != 0, reason="mounting a disk takes root"),
]


def store(node: Node, name: str, mebibytes: int = 1) -> dict[CID, bytes]:
    (path := node.folder / name).write_bytes(data := random.Random(name).randbytes(mebibytes * MIB))
    stored = json.loads(own_cli(node, "--json", "store", "--chunker=fixed-256KiB", str(path)))
    return {CID.parse(stored["cid"]): data}


def fill(disk: Path) -> None:
    with (disk / "filler").open("wb", buffering=0) as file, contextlib.suppress(OSError):
        while True:
            file.write(bytes(MIB))


def test_stripes_beside_a_full_disk_are_spread_after_an_upgrade(tmp_path: Path) -> None:
    release = checkout(RELEASE, tmp_path / "release")
    cluster = Cluster(tmp_path, 4, cluster__parity="4+2", storage__disk_timeout="60s", storage__gc_grace="4s")
    for node in cluster:
        (folder := tmp_path / f"{node.name}-disks").mkdir()
        node.options["storage.disks"] = ", ".join(map(str, make_disks(folder, 2)))
        use(node, release)
    small = tmp_path / f"{cluster[0].name}-disks/disk-0"
    with contextlib.ExitStack() as stack:
        run("mount", "-t", "tmpfs", "-o", "size=32m", "none", str(small))
        stack.callback(run, "umount", "--lazy", str(small))
        stack.enter_context(cluster)
        fill(small)
        await_state(cluster[0], small, "full")
        files, watch = store(cluster[0], "before", 12), StripeWatch(cluster, WAIT_S)
        # Whether a stripe gives this node two blocks, which then share its other disk, depends on the random node IDs.
        while min(it.disks_survived for it in watch.count().stripes) != 1:
            assert len(files) < 10, "two blocks share the other disk"
            files |= store(cluster[0], f"before-{len(files)}", 12)
        upgrade_all(cluster)
        for node in cluster:
            files |= store(node, f"{node.name}-after")
        assert [(it.name, cid) for it in cluster for cid, data in files.items() if content(it, cid) != data] == []
        # A node that has just started may write replicas first. With space to spare, they wait for the next walk.
        cluster[0].cli("convert", "--parity=4+2", "--wait", timeout=WAIT_S)
        for node in cluster:
            node.cli("audit", "--wait", timeout=WAIT_S)
        watch.await_settled(disks=2, nodes=1)
    assert [node.name for node in cluster if "Traceback" in node.log()] == []
