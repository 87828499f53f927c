"""Reads the user's own files, with or without a node."""
