"""Nodes and commands use warm starts, as in tests/cluster."""

from devtools.harness import cluster as processes

processes.is_warm = True
