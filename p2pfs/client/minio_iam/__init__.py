"""Reads the keys in an IAM export of MinIO, and finds the rights that they may have here."""
