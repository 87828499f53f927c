"""Brings rows and pins from elsewhere into this cluster: from a backup, a mirror or a discarded history."""
