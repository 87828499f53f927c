"""S3 access keys, and the master keys for server-side encryption."""
