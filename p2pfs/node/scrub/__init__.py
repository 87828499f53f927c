"""Reads the stored blocks regularly, to find damage before a client does."""
