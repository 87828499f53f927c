"""Helpers for the operating system and for concurrency, which know nothing of storage."""
