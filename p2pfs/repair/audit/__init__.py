"""Compares this node's blocks with those that belong here (docs/internals/COPIES.md)."""
