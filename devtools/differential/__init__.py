"""The same seeded S3 requests to p2pfs and to MinIO, and what differs in the answers (docs/internals/TESTING.md)."""
