"""The small blocks of one disk, appended to packs (docs/internals/PACKS.md)."""
