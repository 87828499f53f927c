"""Pins, which nodes merge without a leader (docs/internals/CATALOG.md)."""
