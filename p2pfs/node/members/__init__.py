"""Cluster membership and the connections to peers."""
