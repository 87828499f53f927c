"""Writes, reads and rebuilds erasure-coded content (docs/internals/PARITY.md)."""
