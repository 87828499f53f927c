"""Reads and writes buckets and objects through the node, for S3, the HTTP API, websites and share links."""
