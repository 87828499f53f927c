"""Blocks move between nodes of 0.9.0 and of this tree in both directions, each pair with the verbs that it shares."""

import random
import re
from contextlib import closing
from pathlib import Path

import pytest

from devtools.harness.checkout import VERSION_0_9, checkout, is_in_history
from devtools.harness.cluster import Cluster, Node
from p2pfs import Client, errors
from p2pfs.cluster.former_block_verbs import get_blocks
from p2pfs.cluster.peer_client import Caller, hello
from p2pfs.formats.ipld.cid import CID
from p2pfs.ledger.verbs import BOOTSTRAP
from p2pfs.net import tls
from p2pfs.net.client_connection import connect
from p2pfs.protocol.block_verbs import Listed, Listing, ReadMode, Wanted
from p2pfs.protocol.verbs import MAX_BLOCK
from tests.released.mixed import WAIT_S, own_cli, use
from tests.sockets import issue_tls_files
from tests.unit.formats.ipld import dags

pytestmark = [
    pytest.mark.slow, pytest.mark.skipif(not is_in_history(VERSION_0_9), reason=f"git has no commit {VERSION_0_9}"),
]


@pytest.fixture(scope="module")
def tree(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return checkout(VERSION_0_9, tmp_path_factory.mktemp("release") / "tree")


def served(node: Node, outcome: str = "OK") -> set[str]:
    with Client(node.control) as client:
        return set(re.findall(rf'^p2pfs_requests_total{{outcome="{outcome}",verb="(.*)"}}', client.metrics(), re.M))


def contents(folder: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in folder.iterdir()}


@pytest.mark.parametrize(("option", "former"), [
    ("--replicas=1", {"PUT", "PUTS", "TAKES", "GETS"}), ("--parity=2+1", {"STOW", "PUTS", "TAKES"}),
], ids=["replicas", "parity"])
def test_each_node_reads_what_any_has_stored(tree: Path, tmp_path: Path, option: str, former: set[str]) -> None:
    cluster = Cluster(tmp_path, 3, cluster__replicas="1", cluster__write_quorum="1")
    old, *new = cluster
    use(old, tree)
    with cluster:
        for writer in cluster:
            (folder := tmp_path / f"from-{writer.name}").mkdir()
            for number, size in enumerate([24 << 20, 300_000, 0, *[2000] * 60]):
                (folder / str(number)).write_bytes(random.randbytes(size))
            own_cli(writer, "store", option, str(folder))
            for reader in cluster:
                own_cli(reader, "get", folder.name, "-o", str(back := tmp_path / f"{writer.name}-at-{reader.name}"))
                assert contents(back) == contents(folder)
        assert former <= served(old)
        assert {*former, "PUTBLOCKS", "GETBLOCKS"} <= served(new[0]) | served(new[1])
        assert not any(served(node, "(?:UNKNOWN_VERB|BAD_LINE|TOO_BIG|INTERNAL)") for node in cluster)


@pytest.mark.parametrize("is_old", [True, False], ids=["0.9.0", "this tree"])
def test_the_verbs_for_single_blocks_and_the_former_names(tree: Path, tmp_path: Path, is_old: bool) -> None:
    cluster, (stored, absent) = Cluster(tmp_path, 1), (dags.raw(random.randbytes(100_000)) for _ in range(2))
    use(cluster[0], tree if is_old else None)
    member = issue_tls_files(tmp_path / "member", cluster[0].options["cluster.secret"])

    def get(mode: ReadMode, cid: CID) -> bytes:
        wanted, view = Wanted(mode, Listing([Listed(cid, MAX_BLOCK)])), memoryview(bytearray(MAX_BLOCK))
        return bytes(get_blocks(connection, wanted, [view], pytest.fail, WAIT_S)[0])

    with cluster, closing(connect(cluster[0].address, tls.client_context(*member.files), WAIT_S, None)) as connection:
        assert not connection.call(BOOTSTRAP, None).voters, "before HELLO"
        hello(connection, Caller(member.id, "member", "0" * 16), lambda response: None)
        assert connection.has_current_verbs != is_old
        assert not connection.call(BOOTSTRAP, None).voters
        assert b" new " in connection.request("PLACE", stored.cid, "-", body=stored.data)
        for mode in ("search", "verify"):
            assert get(mode, stored.cid) == stored.data
            with pytest.raises(errors.NotFound):
                get(mode, absent.cid)
        with pytest.raises(errors.Corrupt):
            connection.request("PUT", absent.cid, body=b"other")
