"""Watches a node's disks, and keeps them in balance."""
