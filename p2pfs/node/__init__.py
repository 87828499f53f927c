"""Wires the components of a node together, and supervises its gateway processes."""
