"""Runs real nodes in one process, on a virtual clock (docs/internals/SIMULATION.md)."""
