"""All addresses change while the nodes are down, as when a provider renumbers. One node is given the new seeds."""

from __future__ import annotations

import signal
from pathlib import Path

from devtools.harness.cluster import CONFIG, Cluster, free_port, wait_until


def test_seeds_on_one_node_bring_all_together_after_a_reload(tmp_path: Path) -> None:
    with Cluster(tmp_path, 3, cluster__replicas="2", cluster__write_quorum="2") as cluster:
        a, b, c = cluster
        for node in cluster:
            node.stop()
        for node in cluster:
            node.address = node.options["node.listen"] = f"127.0.0.1:{free_port()}"
        for node in (b, c):
            del node.options["cluster.seeds"]
        a.config = tmp_path / "node.ini"
        a.config.write_text(CONFIG.read_text())
        for node in cluster:
            node.start()
        wait_until(lambda: a.states() == {"node-a": "alive", "node-b": "dead", "node-c": "dead"}, 60, "a is alone")
        assert any("[cluster] seeds" in reason for reason in a.status()["reasons"]), "it says what to edit"
        a.config.write_text(f"[cluster]\nseeds = {b.address}, {c.address}\n")
        a.signal(signal.SIGHUP)
        cluster.wait_alive()
