"""The catalog on every node: pins, how they spread and are compared, and what a REF means."""
