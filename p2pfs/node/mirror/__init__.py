"""Keeps copies of other clusters and S3 servers, and serves those who copy this one (docs/MIRROR.md)."""
