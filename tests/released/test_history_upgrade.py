"""The versions of a name keep their order while 0.10.0 is replaced node by node, and are events afterwards."""

import pytest

from devtools.harness.checkout import LAST_RELEASE, checkout, is_in_history
from devtools.harness.cluster import Cluster, wait_until
from devtools.harness.mirror import NAME, Site
from p2pfs import Client, errors
from tests.released.mixed import WAIT_S, go_back, own_cli, use

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not is_in_history(LAST_RELEASE), reason="git lacks the release")]


@pytest.fixture(scope="module")
def tree(tmp_path_factory):
    return checkout(LAST_RELEASE, tmp_path_factory.mktemp("release") / "tree")


def store(node, text, *options):
    return own_cli(node, "store", "--name=file", *options, "-", input=text).split()[0]


def texts(node):
    with Client(node.control) as client:
        return "".join(b"".join(client.read(version.cid)).decode() for version in list(client.versions("file")))


def expect(cluster, newest_first):
    for node in cluster.running():
        wait_until(lambda node=node: texts(node) == newest_first, WAIT_S, f"{node.name} has {newest_first}")
        assert own_cli(node, "cat", "file") == newest_first[0]


def switch(cluster, node, tree):
    assert node.stop() == 0
    use(node, tree)
    node.start()
    for other in cluster:
        wait_until(lambda other=other: other.status()["members"]["alive"] == 3, WAIT_S, "all are up")


def test_a_rolling_upgrade_keeps_every_version_in_its_place(tree, tmp_path):
    a, b, c = cluster = Cluster(tmp_path, 3, cluster__replicas="3", cluster__write_quorum="2")
    for node in cluster:
        use(node, tree)
    with cluster:
        first, second, _ = (store(node, text) for node, text in zip(cluster, "123", strict=True))
        own_cli(a, "rm", second)
        switch(cluster, a, None)
        store(a, "4")
        store(b, "5")
        store(a, "6")
        own_cli(a, "restore", second)
        expect(cluster, "654321")
        with Client(a.control) as client, pytest.raises(errors.Refused, match=f"upgrade {b.name}, {c.name}"):
            client.store([b"7"], name="file", tags="best")
        own_cli(a, "rm", "file")
        own_cli(a, "restore", "file")
        own_cli(c, "rm", first)
        expect(cluster, "65432")

        switch(cluster, b, None)
        store(b, "7", "--keep=5")
        expect(cluster, "76543")
        switch(cluster, c, None)
        store(c, "5", "--tag=again")
        own_cli(b, "restore", first)
        expect(cluster, "5765431")
        own_cli(a, "rm", "file")
        own_cli(c, "restore", "file")
        expect(cluster, "5765431")
        wait_until(lambda: all(node.status()["verdict"] == "healthy" for node in cluster), WAIT_S, "all are healthy")


def test_a_node_goes_back_while_another_is_not_upgraded(tree, tmp_path):
    a, b, c = cluster = Cluster(tmp_path, 3, cluster__replicas="3", cluster__write_quorum="2")
    use(b, tree)
    with cluster:
        for text in "123":
            store(a, text)
        for node in cluster:
            assert node.stop() == 0
        go_back(a, tree)
        a.start()
        assert [row["name"] for row in a.json("ls")] == ["file"] * 3, "it has them without its peers"
        b.start()
        c.start()
        expect(cluster, "321")


def test_a_member_of_0_10_that_comes_late_is_reported_and_does_no_harm(tree, tmp_path):
    a, b, late = cluster = Cluster(tmp_path, 3, cluster__replicas="2", cluster__write_quorum="2")
    use(late, tree)
    try:
        a.start()
        b.start()
        wait_until(lambda: a.status()["members"]["alive"] == 2, WAIT_S, "they have met")
        for text in "121":
            store(a, text)
        late.start()
        wait_until(lambda: "needs p2pfs 0.11" in str(a.status()["reasons"]), WAIT_S, "status names it")
        assert texts(a) == texts(b) == "121"
        switch(cluster, late, None)
        expect(cluster, "121")
    finally:
        cluster.__exit__(None, None, None)


def test_a_mirror_of_0_10_follows_a_name_that_returns_to_earlier_content(tree, tmp_path):
    source, mirror = Site(tmp_path / "source"), Site(tmp_path / "mirror")
    use(mirror.node, tree)
    with source, mirror:
        mirror.follow(source)
        for text in "121":
            store(source.node, text)
            mirror.sync()
        source.client.remove(f"file@{list(source.client.versions('file'))[-1].version}")
        mirror.sync()
        mirror.node.cli("mirror", "promote", "--force", NAME)
        assert texts(mirror.node) == "12"
