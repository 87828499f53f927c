"""Power cuts under real nodes and file systems (docs/internals/TESTING.md)."""
