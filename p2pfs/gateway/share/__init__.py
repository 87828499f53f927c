"""Serves share links under /share/, to visitors without a login."""
