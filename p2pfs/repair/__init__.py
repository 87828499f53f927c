"""Adds the copies that are missing, and removes those that are not needed (docs/internals/REMOVAL.md)."""
