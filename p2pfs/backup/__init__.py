"""Exports and imports of metadata, and the recovery kit."""
