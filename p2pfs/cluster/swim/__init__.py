"""Membership and failure detection as a pure state machine."""
