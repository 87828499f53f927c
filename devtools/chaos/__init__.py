"""Chaos: real nodes, a workload, seeded faults, and promises checked all along. docs/TESTING.md explains it."""
