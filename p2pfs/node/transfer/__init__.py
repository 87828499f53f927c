"""Moves blocks to and from the local disks and other nodes, and turns the files of a write into blocks."""
