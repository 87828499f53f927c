"""The notes of versions beside 0.9.0: in one cluster, in a mirror, and after a downgrade."""

from pathlib import Path

import pytest

from devtools.harness.checkout import checkout, is_in_history
from devtools.harness.cluster import wait_until
from devtools.harness.mirror import NAME, Site
from p2pfs import Client
from tests.cluster.files.local_files import files, make, mode
from tests.released.mixed import MixedCluster, keep_way_back, use

RELEASE = "fb999b7c"
pytestmark = [pytest.mark.slow, pytest.mark.skipif(not is_in_history(RELEASE), reason=f"git has no commit {RELEASE}")]


def after_update(client: Client, name: str, tree: Path) -> set[str]:
    client.get(name, make(tree, "extra"), update=True, delete=True)
    return files(tree)


def test_notes_begin_once_every_member_knows_them(tmp_path: Path) -> None:
    release, tree = checkout(RELEASE, tmp_path / "release"), make(tmp_path / "tree", "a", ".env")
    cluster = MixedCluster(tmp_path, 2, release)
    new, old = cluster[0], cluster[1]
    use(new, None)
    with cluster, Client(new.control) as new_client, Client(old.control) as old_client:
        for name, client in (("through-new", new_client), ("through-old", old_client)):
            client.store(tree, name=name, exclude=".env")
            for reader in (new_client, old_client):
                assert after_update(reader, name, tree) == {"a", ".env", "extra"}
        (tree / "extra").unlink()
        old.stop()
        use(old, None)
        old.start()
        wait_until(lambda: len({(it.version, it.state) for it in new_client.peers()}) == 1, 30, "the upgrade")
        new_client.store(tree, name="through-new", exclude=".env")
        assert after_update(old_client, "through-new", tree) == {"a", ".env"}


def test_an_older_mirror_copies_a_pin_that_has_notes(tmp_path: Path) -> None:
    mirror = Site(tmp_path / "mirror")
    use(mirror.node, checkout(RELEASE, tmp_path / "release"))
    with Site(tmp_path / "source") as source, mirror:
        source.client.store(make(tmp_path / "tree", "a"), exclude=".env")
        mirror.node.cli("mirror", "add", f"--credentials={source.grant()}", NAME, source.address)
        mirror.sync()
        assert mirror.client.mirrors()[0].pins == 1


def test_a_downgrade_keeps_the_pins(tmp_path: Path) -> None:
    cluster = MixedCluster(tmp_path, 1, checkout(RELEASE, tmp_path / "release"))
    node, old = cluster[0], cluster[0].program.parents[1]
    node.options |= {"cluster.replicas": "1", "cluster.write_quorum": "1"}
    use(node, None)
    keep_way_back(node)
    with cluster, Client(node.control) as client:
        client.store(make(tmp_path / "tree", "a"), exclude=".env")
        node.stop()
        use(node, old)
        node.start()
        assert files(client.get("tree", tmp_path / "copy")) == {"a"}


def test_a_promotion_brings_no_notes_to_an_older_member(tmp_path: Path) -> None:
    mirror, tree = Site(tmp_path / "mirror", 2), make(tmp_path / "tree", "a", ".env")
    keep_way_back(mirror.cluster[1])
    with Site(tmp_path / "source") as source, mirror:
        source.client.store(tree, exclude=".env")
        mirror.follow(source)
        mirror.sync()
        mirror.cluster[1].stop()
        use(mirror.cluster[1], checkout(RELEASE, tmp_path / "release"))
        mirror.cluster[1].start()
        wait_until(lambda: len({it.version for it in mirror.client.peers() if it.state == "alive"}) == 2, 30, "0.9.0")
        mirror.node.cli("mirror", "promote", "--force", NAME)
        assert after_update(mirror.client, "tree", tree) == {"a", ".env", "extra"}


def test_objects_go_through_an_older_node_as_before(tmp_path: Path) -> None:
    cluster, tree = MixedCluster(tmp_path, 1, checkout(RELEASE, tmp_path / "release")), make(tmp_path / "tree", "key")
    make(tree, "large", text="x" * 100_000).chmod(0o700)
    with cluster, Client(cluster[0].control) as client:
        client.create_bucket("site")
        client.store_objects(tree, "s3://site/")
        copy = Path(client.get_objects("s3://site/", tmp_path / "copy").path)
        assert mode(client.get("s3://site/key", tmp_path / "key")) == mode(copy / "large") == mode(tree / "key")
