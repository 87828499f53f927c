"""Turns bytes into durable blocks on the right members, and back. Every write begins in `upload.py`."""
