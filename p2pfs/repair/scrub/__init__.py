"""Regularly reads all blocks and some parity, to find silent damage."""
