"""Reads another S3 server for a mirror (docs/MIGRATION.md). It needs the extra `s3`, and is slow to import."""
