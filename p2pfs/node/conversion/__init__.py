"""Converts stored content between replicas and parity."""
