"""Tests the reports of a cluster whose two nodes have the same name. All tests share it."""

import io
from collections.abc import Iterator

import pytest

from devtools.harness.cluster import Cluster, Node, wait_until
from p2pfs import Client, errors

pytestmark = pytest.mark.trouble


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    cluster = Cluster(tmp_path_factory.mktemp("namesakes"), 2, cluster__replicas="2", node__name="twin")
    try:
        for node in cluster:
            node.start()
        wait_until(lambda: all(is_settled(node) for node in cluster), 60, "both are audited members")
        yield cluster
    finally:
        cluster.close()


def is_settled(node: Node) -> bool:
    return len(node.json("peers")) == 2 and node.status()["verdict"] == "healthy"


def test_status_and_doctor_name_both_members(nodes: Cluster) -> None:
    ids = [row["id"] for row in nodes[0].json("peers")]
    for command in ("status", "doctor"):
        text = nodes[0].cli(command, check=False).stdout
        assert "2 members are called twin" in text and all(id in text for id in ids)


@pytest.mark.parametrize("command", ["forget", "forget --revoke", "ledger transfer-leader"])
def test_commands_refuse_the_name(nodes: Cluster, command: str) -> None:
    done = nodes[0].cli(*command.split(), "twin", check=False)
    assert done.returncode == errors.UsageError.exit_code and "name one by its id" in done.stderr


def test_join_says_that_the_name_is_taken(nodes: Cluster) -> None:
    token = nodes[0].json("invite")[0]["token"]
    for name in ("twin", "other"):
        done = Node(nodes.folder, name, {}).make("join", token)
        assert done.returncode == 0 and ("Another member is called" in done.stdout) == (name == "twin")


def test_df_counts_a_removal_on_every_node_or_says_that_it_is_counting(nodes: Cluster) -> None:
    with Client(nodes[0].control) as client, Client(nodes[1].control) as other:
        client.store(io.BytesIO(b"x" * 50_000), name="gone")
        wait_until(lambda: [*other.names()], 60, "both have the pin")
        client.remove("gone")
        wait_until(lambda: not [*other.names()], 60, "both have the removal")
        # After a walk of more than a few seconds, as on a busy machine, the next one waits ten times as long.
        room = wait_until(lambda: (it := client.room()).is_counting is False and it, 180, "the count is complete")
        assert [member.held for member in room.members] == [50_000, 50_000]
