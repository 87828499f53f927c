"""A store is not acknowledged on the strength of a check that preceded a drain, however late its pin is."""

from __future__ import annotations

import io
import random
from pathlib import Path

import pytest

from devtools.harness.cluster import Cluster
from p2pfs import Client, errors
from p2pfs.config import load
from p2pfs.node.node import Node
from tests.green.own_node import until


@pytest.mark.trouble
def test_a_member_that_drains_before_the_pin_arrives_takes_no_block_with_it(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, 1, cluster__replicas="1", cluster__write_quorum="1")
    data, leaving = random.Random(0).randbytes(16 << 20), cluster[0]
    leaving.is_warm = False
    with cluster:
        options = leaving.options | {"node.name": "own", "node.data_dir": f"{tmp_path}/own"}
        options |= {"node.listen": "127.0.0.1:0", "cluster.seeds": leaving.address}
        node = Node(load(None, list(map("=".join, options.items())), {}))
        node.start()
        try:
            services = node.services
            until(lambda: len(services.cluster.order(0)) == 2)
            publish = services.replicated_catalog.publish

            def publish_late(*args):
                assert leaving.status()["stored_bytes"] > 1 << 20
                leaving.cli("drain", "--wait")  # no pin names its blocks yet, so it has none to hand over
                until(lambda: len(services.cluster.order(0)) == 1)
                services.audit.stop()
                return publish(*args)

            services.replicated_catalog.publish = publish_late
            with Client(node.control_path) as client:
                with pytest.raises(errors.TooFewNodes, match="store it again"):
                    client.store(io.BytesIO(data), name="film")
                services.replicated_catalog.publish = publish
                client.store(io.BytesIO(data), name="film")
                leaving.kill()
                client.get("film", tmp_path / "copy")
            assert (tmp_path / "copy").read_bytes() == data
        finally:
            node.stop()
