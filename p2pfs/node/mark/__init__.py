"""The mark phase: finds the blocks that pins and objects refer to."""
