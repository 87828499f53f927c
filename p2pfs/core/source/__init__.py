"""What is known about the local tree that a version was stored from."""
