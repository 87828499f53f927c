"""Repair policy: what the audit and the scrub do, and when."""
