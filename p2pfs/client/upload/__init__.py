"""Reads local files, optionally encrypts them, and sends them to the node."""
