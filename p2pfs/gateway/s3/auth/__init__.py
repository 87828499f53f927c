"""Decides what an S3 request may do: roles, key limits, ACLs and bucket policies."""
