"""The command line is tested with the fixtures of the client that it wraps."""

from tests.unit.client.conftest import client, here, node, remote, run

__all__ = ["client", "here", "node", "remote", "run"]
