"""Starts and inspects real nodes, networks and disks, for tests and benchmarks."""
