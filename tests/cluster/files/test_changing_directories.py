"""Tests storing realistic directories on a real node, including ones that change during the upload."""

import json
import os
import socket
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from devtools.harness.all_verbs import send_raw
from devtools.harness.cluster import Cluster, Node
from p2pfs import Client
from p2pfs.client.rpc.deadline import Deadline
from p2pfs.client.rpc.request_stream import open_request
from p2pfs.client.upload.changing_files import InlineSender
from p2pfs.pins.verbs import STORE, StoreOptions

MIB = 1024 * 1024


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    with Cluster(tmp_path_factory.mktemp("homes"), 1) as cluster:
        yield cluster[0]


@pytest.fixture
def busy_home(tmp_path: Path) -> Iterator[Path]:
    """A home directory with an agent's socket, a growing log and a database that is being written."""
    home = tmp_path / "home"
    home.mkdir()
    (home / "notes").write_text("notes")
    log, database = home / "log", home / "database"
    log.write_bytes(b"a line\n" * 50_000)
    database.write_bytes(bytes(8 * MIB))
    stop = threading.Event()

    def work() -> None:
        with log.open("ab", buffering=0) as lines, database.open("r+b", buffering=0) as pages:
            count = 0
            while not stop.wait(0.0005):
                count += 1
                lines.write(b"a line\n")
                pages.seek(count * 4096 % (8 * MIB))
                pages.write(b"%4096d" % count)

    worker = threading.Thread(target=work)
    with socket.socket(socket.AF_UNIX) as agent:
        agent.bind(str(home / "agent"))
        worker.start()
        yield home
        stop.set()
        worker.join()


def test_directory_is_stored_while_being_modified(node: Node, busy_home: Path, tmp_path: Path) -> None:
    done = node.cli("store", str(busy_home), check=False)
    assert done.returncode == 10, done.stderr
    node.cli("get", "home", "-o", str(tmp_path / "back"))
    assert sorted(os.listdir(tmp_path / "back")) == ["database", "log", "notes"]
    log = (tmp_path / "back" / "log").read_bytes()
    assert log == b"a line\n" * (len(log) // 7)
    assert (tmp_path / "back" / "database").stat().st_size == 8 * MIB
    assert node.cli("store", "--strict", str(busy_home), check=False).returncode == 9


def test_a_file_that_is_sent_again_counts_once(node: Node) -> None:
    """Send the bytes inline, as a remote client does when the node cannot read the file itself."""
    with Client(str(node.control)) as client:
        for is_root in (True, False):
            with open_request(client._calls, STORE, StoreOptions("again"), Deadline(60.0), None) as out:
                if not is_root:
                    out.record("DIR", b"d")
                with InlineSender(out, b"f", may_be_small=False) as file:
                    file.send([bytes(MIB), b"x"])
                    file.send([b"the second try"])
                if not is_root:
                    out.record("END")
                receipt = out.end()
            assert (receipt.size, receipt.blocks) == (14, 1 if is_root else 2)
            assert client.open(str(receipt.cid) + ("" if is_root else "/f")).read() == b"the second try"


def test_modes_and_times_are_preserved_and_listed(node: Node, tmp_path: Path) -> None:
    """Cover each way of uploading a file, which depends on its size."""
    tree = tmp_path / "kept"
    (tree / "folder").mkdir(parents=True)
    sizes = {"empty": 0, "tiny": 4096, "small": 4097, "large": MIB, "larger": 3 * MIB}
    for number, (name, size) in enumerate(sizes.items()):
        (tree / name).write_bytes(os.urandom(size))
        (tree / name).chmod(0o600 + number)
        os.utime(tree / name, ns=(0, number * 10**9 + number))
    (tree / "link").symlink_to("nowhere")
    os.utime(tree / "link", ns=(0, 7), follow_symlinks=False)
    os.utime(tree / "folder", ns=(0, -1))
    (tree / "folder").chmod(0o1750)
    with Client(str(node.control)) as client:
        stored = client.store(tree, preserve=True)

        def rows(ref: str) -> dict[str, tuple[object, object]]:
            lines = send_raw(client, "LIST", ref)[0].splitlines()
            return {row["name"]: (row.get("mode"), row["mtime"]) for row in map(json.loads, lines)}

        assert rows(str(stored.cid)) == {
            **{name: (0o600 + number, [number, number]) for number, name in enumerate(sizes)},
            "link": (None, [0, 7]), "folder": (0o1750, [-1, 999_999_999]),
        }
        for name in sizes:
            inside = client.stat(f"{stored.cid}/{name}").cid
            assert client.open(inside).read() == (tree / name).read_bytes()
            assert client.store(tree / name, preserve=True).cid == inside
            assert client.store(tree / name, preserve=True, strict=False).cid == inside
            with (
                open_request(client._calls, STORE, StoreOptions(), Deadline(60.0), None) as out,
                (tree / name).open("rb") as opened,
            ):
                with InlineSender(out, b"from another machine", may_be_small=False, fd=opened.fileno()) as file:
                    file.send(iter(lambda: opened.read(MIB), b""))
                assert out.end().cid == inside
        assert client.store(tree).cid != stored.cid
