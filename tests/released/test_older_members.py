"""A member that is older than release 0.9.0 is kept out, whichever side connects, and both operators learn why."""

from pathlib import Path

import pytest

from devtools.harness.block_copies import block_copies
from devtools.harness.checkout import VERSION_0_8, VERSION_0_9, checkout, is_in_history
from devtools.harness.cluster import NODE, Cluster, Node, clean_environment, free_port, run, wait_until
from devtools.harness.raft import reasons
from tests.released.mixed import WAIT_S, MixedCluster, s3, use

EARLY_0_9 = "3643d80e"
"""It calls itself 0.9.0, and lacks STOW and TAKES."""
REFUSAL = "runs a p2pfs older than release 0.9.0"
pytestmark = [pytest.mark.slow, pytest.mark.skipif(not is_in_history(VERSION_0_8), reason="git lacks the releases")]


@pytest.fixture(scope="module", params=[VERSION_0_8, EARLY_0_9], ids=["0.8", "early-0.9"])
def tree(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Path:
    return checkout(request.param, tmp_path_factory.mktemp("release") / "tree")


def shared_blocks(one: Node, other: Node) -> set[str]:
    return {it.name for it in block_copies(one.data_dir)} & {it.name for it in block_copies(other.data_dir)}


def await_refusal(new: Node, old: Node) -> None:
    wait_until(lambda: f"{old.name} {REFUSAL}" in reasons(new), WAIT_S, "status names the older node")
    assert f"{old.name} {REFUSAL}" in new.log()


@pytest.mark.parametrize("caller", ["old", "new"])
def test_neither_finds_the_other_by_a_seed(tree: Path, tmp_path: Path, caller: str) -> None:
    new, old = cluster = Cluster(tmp_path, 2)
    use(old, tree)
    first, second = (new, old) if caller == "old" else (old, new)
    try:
        first.options["cluster.seeds"] = ""
        second.options["cluster.seeds"] = first.start().address
        second.start()
        await_refusal(new, old)
        wait_until(lambda: REFUSAL in second.log(), WAIT_S, "the caller logs why its seed fails")
        assert new.states().keys() == {new.name} and old.states().keys() == {old.name}
        assert old.stop() == 0
        use(old, None)
        old.start()
        cluster.wait_alive()
    finally:
        cluster.close()


def test_a_voter_that_was_left_behind_is_out_until_it_is_upgraded(tree: Path, tmp_path: Path) -> None:
    """The member of 0.9.0 still talks to it, and so passes on its rows and answers indirect probes for it."""
    release = checkout(VERSION_0_9, tmp_path / "release")
    with MixedCluster(tmp_path, 3, tree) as cluster:
        new, between, old = cluster
        cluster.bootstrap(old)
        assert s3(old)("PUT", "/bucket/key", b"content").status == 200
        assert new.stop() == between.stop() == 0
        use(new, None)
        use(between, release)
        new.start()
        await_refusal(new, old)
        assert s3(old)("PUT", "/bucket/unvoted", b"").status == 503

        between.start()
        expected = {new.name: "alive", between.name: "alive", old.name: "dead"}
        wait_until(lambda: new.states() == expected, WAIT_S, "the older member counts as dead")
        assert REFUSAL in next(it["error"] for it in new.json("peers") if it["name"] == old.name)
        assert between.stop() == 0
        before = shared_blocks(new, old)
        for node in (new, old):
            assert node.cli("store", "--name=apart", "-", input=node.name * 1000, check=False).returncode
        assert shared_blocks(new, old) == before

        assert old.stop() == 0
        use(old, None)
        old.start()
        between.start()
        cluster.wait_alive()
        assert REFUSAL not in reasons(new)
        wait_until(lambda: s3(old)("GET", "/bucket/key").body == b"content", WAIT_S, "the object is read")


def test_an_invitation_of_an_older_node_is_not_followed(tree: Path, tmp_path: Path) -> None:
    (old,) = cluster = Cluster(tmp_path, 1)
    use(old, tree)
    with cluster:
        token, joiner = old.json("invite")[0]["token"], tmp_path / "joiner"
        joiner.mkdir()
        arguments = "-c", f"{joiner}/node.ini", "-o", f"node.data_dir={joiner}/data", token
        done = run(NODE, "join", "--yes", f"--listen=127.0.0.1:{free_port()}", *arguments, env=clean_environment())
        assert done.returncode and REFUSAL in done.stderr, done.stderr
        assert not (joiner / "node.ini").exists()
