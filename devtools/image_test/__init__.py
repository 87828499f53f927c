"""Runs the container image as the compose files and the Helm chart describe it."""
