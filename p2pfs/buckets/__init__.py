"""Buckets and objects, as rows of the ledger."""
