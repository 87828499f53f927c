"""Nodes and commands start warm, as those of tests/cluster."""

from devtools.harness import cluster as processes

processes.is_warm = True
