"""Keeps the local blocks consistent with the metadata: audit, resync, garbage collection and scrub."""
