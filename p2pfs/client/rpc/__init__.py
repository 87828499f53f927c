"""Connections to the node, requests and deadlines."""
