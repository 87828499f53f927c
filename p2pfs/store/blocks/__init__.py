"""The block store: one file for each block, in sharded directories."""
