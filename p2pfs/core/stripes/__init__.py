"""Erasure coding: the code, stripes and their map, placement, and what a stripe survives (docs/internals/PARITY.md)."""
