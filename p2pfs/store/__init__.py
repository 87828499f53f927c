"""On-disk storage of blocks and metadata. This code blocks, runs in native threads and does no network I/O."""
