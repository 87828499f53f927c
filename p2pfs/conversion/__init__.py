"""Changes stored content between replicas and parity."""
