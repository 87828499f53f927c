"""The records and rules of mirrors (docs/MIRROR.md)."""
