"""A node of an older version starts its gateway by this name, until it is restarted after an upgrade."""

from p2pfs.gateway.main import main

__all__ = ["main"]
