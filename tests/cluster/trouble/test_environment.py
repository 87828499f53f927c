"""Nodes and commands in unusual environments: no standard streams, a legacy locale, long paths, few descriptors."""

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from devtools.harness.cluster import Cluster, Node, clean_environment

OLD_LOCALE = {"LC_ALL": "C", "PYTHONCOERCECLOCALE": "0", "PYTHONUTF8": "0"}
"""Makes file names non-UTF-8, like a Latin-1 locale, which few test machines have installed."""


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    folder = tmp_path_factory.mktemp("alone")
    with Cluster(folder, 0) as cluster:
        node = Node(folder, "ä", {"node.name": "a"})
        node.prefix = ["sh", "-c", 'exec "$@" <&- >&- 2>&-', "sh"]
        node.environment = OLD_LOCALE
        cluster.nodes.append(node.start())
        yield node


def test_closed_standard_streams_become_devnull(node: Node, big_file: Path) -> None:
    node.cli("store", str(big_file))
    assert node.process is not None
    streams = [os.readlink(f"/proc/{node.process.pid}/fd/{number}") for number in range(3)]
    assert streams == [os.devnull] * 3


def test_names_are_the_same_whatever_the_locale_is(node: Node, tmp_path: Path) -> None:
    folder = tmp_path / "ö"
    folder.mkdir()
    (folder / "日本").write_text("x")
    old = clean_environment() | OLD_LOCALE
    plain = node.cli("store", str(folder)).stdout
    done = node.cli("store", str(folder), env=old)
    assert done.stdout == plain
    assert node.cli("ls", "ö", env=old).stdout == node.cli("ls", "ö").stdout
    assert "日本" in node.cli("ls", "ö", env=old | {"PYTHONIOENCODING": "ascii"}).stdout
    assert "/ü" in node.cli("stat", "ö/ü", env=old, check=False).stderr
    node.cli("get", "ö", "-o", str(tmp_path / "ü"), env=old)
    assert (tmp_path / "ü" / "日本").read_text() == "x"


def test_a_configuration_is_utf_8_whatever_the_locale_is(tmp_path: Path) -> None:
    options = {"node.name": "a", "node.data_dir": f"{tmp_path}/dätä", "node.listen": "127.0.0.1:0"}
    made = Node(tmp_path, "é", options)
    done = made.make("init", env=clean_environment() | OLD_LOCALE)
    assert done.returncode == 0, done.stderr
    assert f"  {tmp_path}/dätä" in done.stdout
    assert f"\ndata_dir = {tmp_path}/dätä\n" in made.config.read_text("utf-8")


def test_long_temp_path_allows_sockets(tmp_path: Path) -> None:
    folder = tmp_path / ("long" * 20)
    with Cluster(folder, 1) as cluster:
        assert cluster[0].states() == {"node-a": "alive"}
    assert (folder / "node-a" / "identity.pem").exists()


def test_small_files_are_stored_with_a_low_fd_limit(tmp_path: Path) -> None:
    tree = tmp_path / "tree"
    tree.mkdir()
    for number in range(600):
        (tree / str(number)).write_text(str(number))
    with Cluster(tmp_path, 0) as cluster:
        node = Node(tmp_path, "a", {})
        node.prefix = ["sh", "-c", 'ulimit -n 64 && exec "$@"', "sh"]
        cluster.nodes.append(node.start())
        assert node.json("store", str(tree))[0]["new_blocks"] == 601
        assert "only 64 files may be open" in node.log()
