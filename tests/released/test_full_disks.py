"""23ca276 neither announces full disks nor knows those of others. It shares stripes with nodes that do."""

from __future__ import annotations

import contextlib
import os
import random
from pathlib import Path

import pytest

from devtools.harness.cluster import Cluster, Node
from devtools.harness.parity import StripeWatch
from devtools.harness.processes import run
from p2pfs import Client
from p2pfs.core.ipld.cid import CID
from tests.cluster.trouble.disks import content
from tests.cluster.trouble.test_disks import await_state, make_disks
from tests.released.checkout import checkout, is_in_history
from tests.released.mixed import use

RELEASE = "23ca276d"
MIB = 1024 * 1024
WAIT_S = 180
pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(900),
    pytest.mark.skipif(not is_in_history(RELEASE), reason=f"git has no commit {RELEASE}"),
    pytest.mark.skipif(os.geteuid() != 0, reason="mounting a disk takes root"),
]


def store(node: Node, name: str) -> dict[CID, bytes]:
    (path := node.folder / name).write_bytes(data := random.Random(name).randbytes(2 * MIB))
    with Client(str(node.control)) as client:
        return {client.store(path, chunker="fixed-256KiB").cid: data}


def fill(disk: Path) -> None:
    with (disk / "filler").open("wb", buffering=0) as file, contextlib.suppress(OSError):
        while True:
            file.write(bytes(MIB))


def test_stripes_stay_whole_while_nodes_are_upgraded_beside_a_full_disk(tmp_path: Path) -> None:
    release = checkout(RELEASE, tmp_path / "release")
    cluster = Cluster(tmp_path, 3, cluster__parity="4+2", storage__disk_timeout="60s", storage__gc_grace="4s")
    for node in cluster:
        (folder := tmp_path / f"{node.name}-disks").mkdir()
        node.options["storage.disks"] = ", ".join(map(str, make_disks(folder, 3)))
        use(node, release)
    small = tmp_path / f"{cluster[0].name}-disks/disk-0"
    with contextlib.ExitStack() as stack:
        run("mount", "-t", "tmpfs", "-o", "size=32m", "none", str(small))
        stack.callback(run, "umount", "--lazy", str(small))
        stack.enter_context(cluster)
        files = store(cluster[0], "before")
        for upgraded in cluster:
            assert upgraded.stop() == 0
            use(upgraded, None)
            upgraded.start()
            cluster.wait_alive()
            if upgraded is cluster[0]:
                fill(small)
                await_state(upgraded, small, "full")
            for node in cluster:
                files |= store(node, f"{node.name}-after-{upgraded.name}")
            assert [(it.name, cid) for it in cluster for cid, data in files.items() if content(it, cid) != data] == []
        StripeWatch(cluster, WAIT_S).await_settled(disks=2, nodes=1)
    assert [node.name for node in cluster if "Traceback" in node.log()] == []
