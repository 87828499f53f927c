"""A node's disks as one store (docs/internals/DISKS.md)."""
