"""Parses, checks and writes S3's documents, headers and bucket settings, for the gateway, mirrors and `apply`."""
