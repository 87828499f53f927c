"""Waits for slow clients without holding what others need (docs/internals/RUNTIME.md#slow-clients)."""
