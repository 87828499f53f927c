"""Delivers stored content, verified, to whoever reads it."""
