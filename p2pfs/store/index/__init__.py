"""The index of the blocks on one disk."""
