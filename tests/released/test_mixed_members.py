"""Nodes of the last release and of this tree work together, as members of one cluster and as mirrors."""

import random
import subprocess
import sys
from pathlib import Path

import pytest

from devtools.harness.block_copies import block_copies
from devtools.harness.checkout import LAST_RELEASE, checkout, is_in_history
from devtools.harness.cluster import Cluster, clean_environment, wait_until
from devtools.harness.mirror import NAME, Site
from devtools.harness.processes import MIB
from p2pfs import Client, errors
from tests.cluster.files.local_files import files, make
from tests.released.mixed import WAIT_S, MixedCluster, own_cli, served, use
from tests.sim.nodes.clusters import PausingSource

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not is_in_history(LAST_RELEASE), reason="git lacks the release")]


@pytest.fixture(scope="module")
def tree(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return checkout(LAST_RELEASE, tmp_path_factory.mktemp("release") / "tree")


def contents(folder: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in folder.iterdir()}


def after_update(client: Client, name: str, folder: Path) -> set[str]:
    """Return the files that an update leaves. Only the notes let it delete one, and protect the excluded ones."""
    client.get(name, make(folder, "extra"), update=True, delete=True)
    return files(folder)


@pytest.mark.parametrize("option", ["--replicas=1", "--parity=2+1"])
def test_each_node_reads_what_any_has_stored(tree: Path, tmp_path: Path, option: str) -> None:
    cluster = Cluster(tmp_path, 3, cluster__replicas="1", cluster__write_quorum="1")
    use(cluster[0], tree)
    with cluster:
        for writer in cluster:
            (folder := tmp_path / f"from-{writer.name}").mkdir()
            for number, size in enumerate([24 << 20, 300_000, 0, *[2000] * 60]):
                (folder / str(number)).write_bytes(random.randbytes(size))
            own_cli(writer, "store", option, str(folder))
            for reader in cluster:
                own_cli(reader, "get", folder.name, "-o", str(back := tmp_path / f"{writer.name}-at-{reader.name}"))
                assert contents(back) == contents(folder)
        for node in cluster:
            assert {"PUTBLOCKS", "GETBLOCKS"} <= served(node)
            assert not served(node, "(?:UNKNOWN_VERB|BAD_LINE|TOO_BIG|INTERNAL)")


def test_the_trash_is_emptied_and_absent_content_is_unavailable(tree: Path, tmp_path: Path) -> None:
    new, old = cluster = MixedCluster(tmp_path / "mixed", 2, tree)
    use(new, None)
    with cluster:
        for name in ("Kept", "Gone"):
            (tmp_path / name).write_bytes(random.randbytes(3 * MIB))
            old.cli("store", str(tmp_path / name))
        old.cli("rm", "Gone")
        assert new.json("gc", "--empty-trash")[0]["collected_bytes"] > 3 * MIB
        assert not any(it.json("gc")[0]["held_up"] for it in cluster)

        def empty_trash() -> None:
            wait_until(lambda: new.json("gc", "--dry-run")[0]["waiting_bytes"] >= 8 * MIB, 30, "leaves have arrived")
            assert not new.json("gc", "--empty-trash")[0]["collected_bytes"]

        with Client(str(old.control)) as client:
            client.store(PausingSource(random.randbytes(32 * MIB), 30 * MIB, empty_trash), name="Running")

        new.stop()
        old.kill()
        for copy in block_copies(new.data_dir):
            copy.unlink()
        assert new.start().cli("cat", "Kept", check=False).returncode == errors.Unavailable.exit_code
        command = [sys.executable, str(tree / "bin/p2pfs-cli"), f"--node={new.control}", "cat", "Kept"]
        environment = clean_environment() | {"PYTHONPATH": str(tree)}
        done = subprocess.run(command, capture_output=True, text=True, env=environment, timeout=60, check=False)
        assert done.returncode == errors.Unavailable.exit_code and "'Kept' is unavailable now" in done.stderr
        old.start()
        cluster.wait_alive()
        new.cli("get", "Kept", str(tmp_path / "copy"))
        assert (tmp_path / "copy").read_bytes() == (tmp_path / "Kept").read_bytes()


def test_an_older_member_reports_a_failing_disk_and_takes_its_blocks(tree: Path, tmp_path: Path) -> None:
    new, old = cluster = MixedCluster(tmp_path / "mixed", 2, tree)
    use(new, None)
    for node in cluster:
        node.options |= {"cluster.replicas": "1", "cluster.write_quorum": "1"}
    with cluster:
        (tmp_path / "Twice").write_bytes(random.randbytes(10 * MIB))
        new.cli("store", "--replicas=2", str(tmp_path / "Twice"))
        wait_until(lambda: len([*block_copies(old.data_dir)]) == len([*block_copies(new.data_dir)]), WAIT_S, "copies")
        for copy in block_copies(new.data_dir):
            copy.flip_bit(0)
        new.cli("scrub", "--wait", check=False)
        wait_until(lambda: "is failing" in old.cli("status", check=False).stdout, WAIT_S, "the old node reports it")

        (tmp_path / "Once").write_bytes(content := random.randbytes(20 * MIB))
        new.cli("store", str(tmp_path / "Once"))
        new.cli("rm", "Twice")
        new.cli("drain", "--wait")
        old.cli("get", "Once", str(tmp_path / "copy"))
        assert (tmp_path / "copy").read_bytes() == content


def test_the_notes_of_a_version_reach_both_members(tree: Path, tmp_path: Path) -> None:
    new, old = cluster = MixedCluster(tmp_path, 2, tree)
    use(new, None)
    folder = make(tmp_path / "folder", "a", ".env")
    with cluster, Client(new.control) as new_client, Client(old.control) as old_client:
        for name, writer in (("through-new", new_client), ("through-old", old_client)):
            writer.store(folder, name=name, exclude=".env")
            for reader in (new_client, old_client):
                assert after_update(reader, name, folder) == {"a", ".env"}


@pytest.mark.parametrize("is_source_old", [True, False])
def test_a_mirror_copies_a_pin_with_its_notes(tree: Path, tmp_path: Path, is_source_old: bool) -> None:
    source, mirror = Site(tmp_path / "source"), Site(tmp_path / "mirror")
    folder = make(tmp_path / "folder", "a", ".env")
    use(source.node if is_source_old else mirror.node, tree)
    with source, mirror:
        source.client.store(folder, exclude=".env")
        mirror.follow(source)
        mirror.sync()
        mirror.node.cli("mirror", "promote", "--force", NAME)
        assert after_update(mirror.client, "folder", folder) == {"a", ".env"}


def test_the_last_release_refuses_a_catalog_with_histories(tree: Path, tmp_path: Path) -> None:
    (node,) = cluster = Cluster(tmp_path, 1)
    folder = make(tmp_path / "folder", "a", ".env")
    with cluster, Client(node.control) as client:
        client.store(folder, exclude=".env")
        assert node.stop() == 0
        use(node, tree)
        before = (node.data_dir / "catalog.sqlite").read_bytes()
        with pytest.raises(RuntimeError, match="upgrade p2pfs"):
            node.start()
        assert (node.data_dir / "catalog.sqlite").read_bytes() == before
