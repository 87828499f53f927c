"""The records and rules of copies of other clusters (docs/internals/COPYING.md)."""
