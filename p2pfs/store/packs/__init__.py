"""Packs: the files that hold the small blocks of a disk (docs/internals/PACKS.md)."""
