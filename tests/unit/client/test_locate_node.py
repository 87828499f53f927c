"""Tests how a client selects its node: the command line overrides the environment, which overrides client.ini."""

from __future__ import annotations

from pathlib import Path

import pytest

from p2pfs import Client, errors
from p2pfs.cli import grammar
from p2pfs.client.locate_node import find
from p2pfs.client.settings import NodeLocation, Settings, read_settings

INI = """
[client]
node = nas:4801
tls_dir = /tls/home
[cluster work]
node = work:4801
tls_dir = /tls/work
[cluster "here"]
node = /run/here.sock
[cluster half]
tls_dir = /tls/half
[store]
preserve = Yes
"""


@pytest.fixture(autouse=True)
def settings(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Write client.ini, and clear the environment variables that select a node."""
    for name in ("NODE", "CLUSTER", "TLS_DIR"):
        monkeypatch.delenv(f"P2PFS_{name}", raising=False)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.setenv("XDG_DATA_HOME", "/data")
    path = tmp_path / "p2pfs/client.ini"
    path.parent.mkdir()
    path.write_text(INI)
    return path


def place(words: str = "", **environment: str) -> NodeLocation:
    """Resolve the node for the options `node tls_dir cluster`, where - stands for an omitted one."""
    given = [None if word == "-" else word for word in (words.split() or "---")]
    with pytest.MonkeyPatch.context() as patch:
        for name, value in environment.items():
            patch.setenv(f"P2PFS_{name}", value)
        return find(NodeLocation(given[0] or "", given[1]), given[2], read_settings)


def test_the_highest_rank_that_says_it_wins() -> None:
    home, work = NodeLocation("nas:4801", "/tls/home"), NodeLocation("work:4801", "/tls/work")
    assert place() == home
    assert place(CLUSTER="work") == place("- - work") == place("- - work", NODE="x:1", TLS_DIR="/x") == work
    assert place(NODE="x:1") == place("x:1 - -") == NodeLocation("x:1", "/tls/home")
    assert place(NODE="x:1", TLS_DIR="/x") == place("x:1 - -", TLS_DIR="/x") == NodeLocation("x:1", "/x")
    assert place("- /x work") == NodeLocation("work:4801", "/x")
    assert place("- - here").node == place("/run/here.sock - -").node == "/run/here.sock"


def test_what_contradicts_itself_or_is_not_there_is_told() -> None:
    with pytest.raises(errors.UsageError, match="--node and --cluster both select a node"):
        place("x:1 - work")
    with pytest.raises(errors.UsageError, match=r"\$P2PFS_NODE and \$P2PFS_CLUSTER"):
        place(NODE="x:1", CLUSTER="work")
    with pytest.raises(errors.UsageError, match=r"no \[cluster wrok\]; did you mean work\?"):
        place("- - wrok")
    with pytest.raises(errors.UsageError, match="there are work, here, half"):
        place("- - x")
    with pytest.raises(errors.ConfigError, match=r"\[cluster half\] does not set node"):
        place("- - half")


def test_without_client_ini_it_is_the_default_node(settings: Path) -> None:
    settings.unlink()
    assert place().node == "/data/p2pfs/control.sock"
    with pytest.raises(errors.UsageError, match=r"no \[cluster work\], nor any other"):
        place("- - work")


@pytest.mark.parametrize(
    ("text", "says"),
    [
        ("[cluster work]\nnode = a:1\n[cluster  work]\n", "twice"), ("[cluster]\n", "no section"),
        ("[cluster a]\nnodes = a:1\n", "did you mean"), ("[store]\npreserve = maybe\n", "give yes or no"),
        ("[client]\nnode = $HOME/control.sock\n", "not expanded here"),
    ],
)
def test_a_slip_in_client_ini_is_told_with_its_line(settings: Path, text: str, says: str) -> None:
    settings.write_text(text)
    with pytest.raises(errors.ConfigError, match=rf"client\.ini line \d.*{says}"):
        place()


def test_the_example_of_the_usage_text_can_be_copied(settings: Path) -> None:
    settings.write_text(grammar.section("~/.config/p2pfs/client.ini"))
    found = read_settings()
    assert (found.client.node, [*found.clusters], found.encrypt) == ("nas:4801", ["work"], "never")


def test_programs_name_a_cluster_as_well() -> None:
    with Client(cluster="here") as client:
        assert client.address == "/run/here.sock"
    assert read_settings() == Settings(
        preserve=True, client=NodeLocation("nas:4801", "/tls/home"),
        clusters={"work": NodeLocation("work:4801", "/tls/work"), "here": NodeLocation("/run/here.sock"),
                  "half": NodeLocation(tls_dir="/tls/half")},
    )
