"""`make bench-peers`: the same S3 jobs with what people would use instead (docs/internals/FIGURES.md)."""
