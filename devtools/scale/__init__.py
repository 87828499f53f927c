"""What p2pfs costs as blocks, pins and members grow: `make bench-scale`, for docs/internals/FIGURES.md."""
