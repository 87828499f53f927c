"""Brings back what was lost: rows from a backup, blocks from foreign disks, and the recovery kit."""
