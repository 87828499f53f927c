"""Fixtures for tests of the command line: an in-memory node, and a runner for the command."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.unit.cli.runner import Runner
from tests.unit.client.conftest import client, here, node, remote
from tests.unit.client.fake_node import FakeNode

__all__ = ["client", "here", "node", "remote", "run"]


@pytest.fixture
def run(node: FakeNode, tmp_path: Path) -> Runner:
    """Runs the CLI as a process in an empty directory."""
    folder = tmp_path / "here"
    folder.mkdir()
    return Runner(node, folder)
