"""Watches a node's disks, keeps them in balance, and reports on them."""
