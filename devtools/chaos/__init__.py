"""Chaos: real nodes, a workload, seeded faults, and promises checked all along (docs/internals/TESTING.md)."""
