"""Finds the live set: the blocks that any record refers to."""
