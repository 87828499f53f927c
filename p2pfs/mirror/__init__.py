"""Copies of other clusters and of S3 servers (docs/internals/COPYING.md)."""
