"""Checks stripes, and restores their missing blocks."""
