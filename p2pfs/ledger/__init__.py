"""A table of rows that Raft replicates. What the rows mean is up to the packages above it."""
