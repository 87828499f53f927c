"""Decisions and schedules of audit and scrub."""
