"""Metadata records and their rules: pins, ledger rows, buckets and object lock."""
