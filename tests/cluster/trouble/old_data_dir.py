"""Copies a data directory, and puts the copy back."""

import re
import shlex
import shutil
from pathlib import Path

from devtools.harness.cluster import NODE, Cluster, Node, clean_environment, run
from tests.cluster.trouble.lost_data_dir import WAIT_S


def back_up(cluster: Cluster, node: Node) -> Path:
    with cluster.frozen():
        return Path(shutil.copytree(node.data_dir, f"{node.data_dir}.backup", ignore=shutil.ignore_patterns("*.sock")))


def put_back(node: Node, backup: Path, in_place: bool = False) -> None:
    if not in_place:
        shutil.rmtree(node.data_dir)
    shutil.copytree(backup, node.data_dir, dirs_exist_ok=True)


def run_as_printed(message: str) -> str:
    """Run the first `p2pfs-node` command that a message quotes, and return its output."""
    words = shlex.split(re.findall(r"`(p2pfs-node [^`]+)`", message)[0])
    done = run(NODE, *words[1:], env=clean_environment(), timeout=WAIT_S)
    assert done.returncode == 0, done.stderr
    return done.stdout
