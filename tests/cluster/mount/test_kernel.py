"""Tests real mounts."""

import io
import mmap
import os
import shutil
import signal
import time
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path

import pytest

from devtools.harness.cluster import Cluster, Node, wait_until
from p2pfs import Client
from tests.cluster.mount.mounts import mounted, shell


def test_a_remote_reader_sees_what_was_stored(node: Node, client: Client, tree: Path, tmp_path: Path) -> None:
    client.store(tree, preserve=True)
    client.create_bucket("remote")
    client.store(tree / "leaf", name="s3://remote/leaf")
    client.grant("reader", tmp_path / "tls", role="read", expires_s=3600)
    with mounted(node.address, tmp_path / "m", f"--tls-dir={tmp_path / 'tls'}"):
        shell("diff -r tree m/pins/tree; diff -r tree m/versions/pins/tree/*; ls m/cid; df m", tmp_path)
        shell("cmp tree/leaf m/buckets/remote/leaf; cmp tree/leaf m/versions/buckets/remote/leaf/*", tmp_path)
        listing = r"find -printf '%p %M %T@ %l\n' | sort"
        assert shell(listing, tmp_path / "m/pins/tree") == shell(listing, tree)
        with pytest.raises(OSError, match="Read-only"):
            (tmp_path / "m/pins/tree/leaf").write_text("")


def test_an_open_file_keeps_its_content(node: Node, client: Client, tree: Path, tmp_path: Path) -> None:
    old, folder, newest = (tree / "leaf").read_bytes(), tmp_path / "m", tmp_path / "newest"
    client.create_bucket("live")
    client.store(tree, name="changing")
    for name in ("replaced", "deleted"):
        client.store(tree / "leaf", name=f"s3://live/{name}")
    with (
        mounted(node.control, folder, "s3://live"), mounted(node.control, newest, "changing"),
        open(folder / "replaced", "rb") as replaced, open(folder / "deleted", "rb") as deleted,
        open(newest / "leaf", "rb") as pinned, mmap.mmap(replaced.fileno(), 0, prot=mmap.PROT_READ) as mapped,
    ):
        assert not (folder / "new").exists()
        (tree / "leaf").write_bytes(b"new")
        client.store(tree, name="changing")
        client.remove("s3://live/deleted")
        for name in ("replaced", "new"):
            client.store(io.BytesIO(b"new"), name=f"s3://live/{name}")
        assert sorted(os.listdir(folder)) == ["new", "replaced"]
        wait_until(lambda: (newest / "leaf").stat().st_size == 3 and not (folder / "deleted").exists(), 10, "changes")
        assert {it.read_bytes() for it in (folder / "new", folder / "replaced", newest / "leaf")} == {b"new"}
        assert mapped[:] == old
        for file in (replaced, deleted, pinned):
            assert (os.fstat(file.fileno()).st_size, file.read()) == (len(old), old)


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP])
def test_a_signal_unmounts_although_a_directory_is_open(node: Node, tmp_path: Path, number: int) -> None:
    path = tmp_path / "a b\\c"
    with mounted(node.control, path) as process, os.scandir(path):
        ignored = Path(f"/proc/{process.pid}/status").read_text().split("SigIgn:")[1].split()[0]  # as under nohup
        process.send_signal(signal.SIGTERM if int(ignored, 16) >> number - 1 & 1 else number)
        assert (process.wait(10), os.listdir(path)) == (0, [])


def test_further_signals_stop_neither_it_nor_fusermount(node: Node, tmp_path: Path, monkeypatch) -> None:
    helper, path = tmp_path / "fusermount3", tmp_path / "m"
    helper.write_text(f"""#!/bin/sh
        [ "$1" != -u ] || for name in TERM HUP INT; do kill -s $name $PPID $$; done
        exec {shutil.which(helper.name)} "$@"
    """)
    helper.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    with mounted(node.control, path) as process:
        monkeypatch.undo()
        process.send_signal(signal.SIGTERM)
        assert (process.wait(10), os.listdir(path)) == (0, [])


def test_a_killed_mount_is_replaced_but_not_a_live_one(node: Node, tmp_path: Path) -> None:
    path = tmp_path / "m"
    with mounted(node.control, path) as first:
        for target, message in ((path, "mounted already"), (tmp_path, "not empty"), (tmp_path / "no", "No such")):
            assert message in node.cli("mount", str(target), check=False, timeout=20).stderr
        first.send_signal(signal.SIGKILL)
        first.wait(10)
        with mounted(node.control, path) as second:
            assert os.listdir(path) == ["buckets", "cid", "pins", "versions"]
            shell("fusermount3 -u m", tmp_path)
            assert (second.wait(10), os.listdir(path)) == (0, [])


@pytest.mark.parametrize("number", [pytest.param(signal.SIGSTOP, marks=pytest.mark.slow), signal.SIGKILL])
def test_an_absent_node_gives_eio_until_it_returns(tree: Path, tmp_path: Path, number: int) -> None:
    with Cluster(tmp_path / "nodes", 1) as (node,):
        node.cli("store", str(tree))
        with mounted(node.control, tmp_path / "m", "--timeout=1s", "tree"), open(tmp_path / "m/large", "rb") as file:
            node.signal(number)
            start = time.monotonic()
            with pytest.raises(OSError, match="Input/output"):
                file.read()
            assert 0.7 < time.monotonic() - start < 8
            assert "large: " in (tmp_path / "m.log").read_text()
            node.kill()
            node.start()
            file.seek(0)
            assert file.read() == (tree / "large").read_bytes()


def test_a_read_in_flight_outlasts_a_restart(tree: Path, tmp_path: Path) -> None:
    with Cluster(tmp_path / "nodes", 1) as (node,), ThreadPoolExecutor() as pool:
        node.cli("store", str(tree))
        with mounted(node.control, tmp_path / "m", "tree"), open(tmp_path / "m/large", "rb") as file:
            node.signal(signal.SIGSTOP)
            reading = pool.submit(file.read)
            assert not wait([reading], 0.2).done
            node.kill()
            node.start()
            assert reading.result(30) == (tree / "large").read_bytes()
