"""Writes, reads and rebuilds erasure-coded content. `node/repair/stripe_audit.py` keeps it in place."""
