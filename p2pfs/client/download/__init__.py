"""Verifies, optionally decrypts, and writes what the node sends."""
