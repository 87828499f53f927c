"""Real nodes with several disks that are read-only, full or frozen."""

import contextlib
import random
from collections.abc import Iterator
from pathlib import Path

import pytest

from devtools.chaos.drives import fill
from devtools.harness import loop_disk
from devtools.harness.cluster import Cluster, Node, wait_until
from devtools.harness.processes import run
from tests.cluster.trouble.disk_folders import WAIT_S, await_state, configure, make_disks

FILES = 40
OPTIONS = {"cluster__replicas": "2", "storage__disk_timeout": "60s"}


def store(node: Node, name: str, count: int = FILES) -> None:
    folder, rng = node.folder / name, random.Random(name)
    folder.mkdir()
    for number in range(count):
        (folder / str(number)).write_bytes(rng.randbytes(2000))
    node.cli("store", str(folder))


def assert_readable(node: Node, name: str) -> None:
    output = node.folder / f"{name}-{random.getrandbits(32)}"
    node.cli("get", name, "-o", str(output))
    assert all((output / path.name).read_bytes() == path.read_bytes() for path in (node.folder / name).iterdir())


def await_healthy(node: Node) -> None:
    wait_until(lambda: node.cli("status", check=False).returncode == 0, WAIT_S, "the node is healthy")


@contextlib.contextmanager
def tmpfs(folder: Path, size: str) -> Iterator[None]:
    try:
        run("mount", "-t", "tmpfs", "-o", f"size={size}", "none", str(folder))
    except (OSError, RuntimeError) as error:
        pytest.skip(f"a tmpfs cannot be mounted here: {error}")
    try:
        yield
    finally:
        run("umount", "--lazy", str(folder))


@pytest.mark.slow
@pytest.mark.parametrize("state", ["read-only", "full"])
def test_a_disk_that_takes_no_writes_is_read_also_after_a_restart(tmp_path: Path, state: str) -> None:
    cluster, disks = Cluster(tmp_path, 1, **OPTIONS | {"cluster__replicas": "1"}), make_disks(tmp_path, 2)
    configure(node := cluster[0], disks)
    with tmpfs(disks[0], "16m"), tmpfs(disks[1], "16m"), cluster:
        store(node, "old")
        for stop in (node.kill, node.stop):
            stop()
            fill(disks[0] / "ballast") if state == "full" else run("mount", "-o", "remount,ro", str(disks[0]))
            await_state(node.start(), disks[0], state)
            store(node, stop.__name__)
            assert_readable(node, "old")
            (disks[0] / "ballast").unlink() if state == "full" else run("mount", "-o", "remount,rw", str(disks[0]))
            await_state(node, disks[0], "ok")
        await_healthy(node)


@pytest.mark.slow
def test_a_frozen_disk_stops_neither_requests_nor_a_reload_nor_a_start(tmp_path: Path) -> None:
    cluster, disks = Cluster(tmp_path, 1, cluster__replicas="2", storage__disk_timeout="2s"), make_disks(tmp_path, 3)
    with contextlib.ExitStack() as stack:
        try:
            frozen = stack.enter_context(loop_disk.disk(tmp_path, "ext4", 64 << 20))
        except loop_disk.NoDisk as error:
            pytest.skip(str(error))
        for disk in disks:
            stack.enter_context(tmpfs(disk, "32m"))
        configure(node := cluster[0], [frozen, *disks[:2]])
        stack.enter_context(cluster)
        store(node, "old")
        for is_restarted in (False, True):
            if is_restarted:
                assert node.stop() == 0
            run("fsfreeze", "--freeze", str(frozen))
            try:
                if is_restarted:
                    node.start()
                store(node, f"new-{is_restarted}")
                await_state(node, frozen, "stalled")
                configure(node, [frozen, *disks])
                await_state(node, disks[2], "ok")
                assert_readable(node, "old")
            finally:
                run("fsfreeze", "--unfreeze", str(frozen))
            await_state(node, frozen, "ok")
        await_healthy(node)
