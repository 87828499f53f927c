"""Turns the state of nodes and disks into the health, problems and advice that `status` reports."""
