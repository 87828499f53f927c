"""A real node in the process of the test."""

from collections.abc import Callable
from pathlib import Path

from p2pfs import green
from p2pfs.config import load
from p2pfs.node.node import Node


def until(condition: Callable[[], object]) -> None:
    with green.deadline(30.0, "the condition"):
        while not condition():
            green.sleep(0.005)


def new_node(folder: Path) -> Node:
    node = Node(load(None, [f"node.data_dir={folder}", "node.listen=127.0.0.1:0"], {}))
    node.start()
    return node
