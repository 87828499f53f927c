"""Export and import of buckets."""
