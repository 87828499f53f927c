"""A member that is older than the last release is kept out, whichever side connects, and both operators learn why."""

from pathlib import Path

import pytest

from devtools.harness.block_copies import block_copies
from devtools.harness.checkout import LAST_RELEASE, VERSION_0_8, VERSION_0_9, checkout, is_in_history
from devtools.harness.cluster import NODE, Cluster, Node, clean_environment, free_port, run, wait_until
from devtools.harness.raft import reasons
from devtools.harness.s3 import make_key
from p2pfs import errors
from tests.released.mixed import WAIT_S, MixedCluster, own_cli, s3, use

REFUSAL = "runs a p2pfs older than release 0.10.0"
pytestmark = [pytest.mark.slow, pytest.mark.skipif(not is_in_history(VERSION_0_8), reason="git lacks the releases")]


@pytest.fixture(scope="module", params=[VERSION_0_8, VERSION_0_9], ids=["0.8", "0.9"])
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


def test_a_voter_that_was_left_behind_is_out_until_it_is_upgraded(tmp_path: Path) -> None:
    """The member of the last release still talks to it, and so passes on its rows and answers probes for it."""
    tree, release = checkout(VERSION_0_9, tmp_path / "tree"), checkout(LAST_RELEASE, tmp_path / "release")
    with MixedCluster(tmp_path, 3, tree) as cluster:
        new, between, old = cluster
        make_key(old.control)
        assert s3(old)("PUT", "/bucket").status == s3(old)("PUT", "/bucket/key", b"content").status == 200
        for node in cluster:
            wait_until(lambda node=node: len(node.status()["ledger"]["voters"]) == 3, WAIT_S, "three voters")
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
            own_cli(node, "store", "--name=apart", "-", input=node.name * 1000, exit_code=errors.TooFewNodes.exit_code)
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
