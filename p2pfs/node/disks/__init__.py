"""Watches, rebalances and reports this node's disks, and keeps its metadata copied to them."""
