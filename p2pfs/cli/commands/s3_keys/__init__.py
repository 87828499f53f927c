"""Implements `s3 key`."""
