"""The indexes of the blocks on one disk, and of all stripes."""
