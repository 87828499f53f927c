"""Parses and evaluates ACLs and bucket policies. `gateway/s3/authorization.py` applies them to requests."""
