"""Tests how a client selects its node: the command line overrides the environment, which overrides client.ini."""

from pathlib import Path

import pytest

from p2pfs import Client, errors
from p2pfs.cli import usage
from p2pfs.client.settings import NodeLocation, Settings, find, read_settings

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


def locate(words: str = "", **environment: str) -> NodeLocation:
    """Resolve the node for the options `node tls_dir cluster`, where - stands for an omitted one."""
    given = [None if word == "-" else word for word in (words.split() or "---")]
    with pytest.MonkeyPatch.context() as patch:
        for name, value in environment.items():
            patch.setenv(f"P2PFS_{name}", value)
        return find(NodeLocation(given[0] or "", given[1]), given[2], read_settings)


def test_precedence() -> None:
    home, work = NodeLocation("nas:4801", "/tls/home"), NodeLocation("work:4801", "/tls/work")
    assert locate() == home
    assert locate(CLUSTER="work") == locate("- - work") == locate("- - work", NODE="x:1", TLS_DIR="/x") == work
    assert locate(NODE="x:1") == locate("x:1 - -") == NodeLocation("x:1", "/tls/home")
    assert locate(NODE="x:1", TLS_DIR="/x") == locate("x:1 - -", TLS_DIR="/x") == NodeLocation("x:1", "/x")
    assert locate("- /x work") == NodeLocation("work:4801", "/x")
    assert locate("- - here").node == locate("/run/here.sock - -").node == "/run/here.sock"


def test_conflicting_or_unknown_selection_is_reported() -> None:
    with pytest.raises(errors.UsageError, match="--node and --cluster both select a node"):
        locate("x:1 - work")
    with pytest.raises(errors.UsageError, match=r"\$P2PFS_NODE and \$P2PFS_CLUSTER"):
        locate(NODE="x:1", CLUSTER="work")
    with pytest.raises(errors.UsageError, match=r"no \[cluster wrok\]; did you mean work\?"):
        locate("- - wrok")
    with pytest.raises(errors.UsageError, match="there are work, here, half"):
        locate("- - x")
    with pytest.raises(errors.ConfigError, match=r"\[cluster half\] does not set node"):
        locate("- - half")


def test_without_client_ini_it_is_the_default_node(settings: Path) -> None:
    settings.unlink()
    assert locate().node == "/data/p2pfs/control.sock"
    with pytest.raises(errors.UsageError, match=r"no \[cluster work\], nor any other"):
        locate("- - work")


@pytest.mark.parametrize(
    ("text", "says"),
    [
        ("[cluster work]\nnode = a:1\n[cluster  work]\n", "twice"), ("[cluster]\n", "no section"),
        ("[cluster a]\nnodes = a:1\n", "did you mean"), ("[store]\npreserve = maybe\n", "give yes or no"),
        ("[client]\nnode = $HOME/control.sock\n", "not expanded here"),
    ],
)
def test_client_ini_error_names_its_line(settings: Path, text: str, says: str) -> None:
    settings.write_text(text)
    with pytest.raises(errors.ConfigError, match=rf"client\.ini line \d.*{says}"):
        locate()


def test_the_example_of_the_usage_text_can_be_copied(settings: Path) -> None:
    settings.write_text(usage.section("~/.config/p2pfs/client.ini"))
    loaded = read_settings()
    assert (loaded.client.node, [*loaded.clusters], loaded.encrypt) == ("nas:4801", ["work"], "never")


def test_client_accepts_cluster_name() -> None:
    with Client(cluster="here") as client:
        assert client.address == "/run/here.sock"
    assert read_settings() == Settings(
        preserve=True, client=NodeLocation("nas:4801", "/tls/home"),
        clusters={"work": NodeLocation("work:4801", "/tls/work"), "here": NodeLocation("/run/here.sock"),
                  "half": NodeLocation(tls_dir="/tls/half")},
    )
