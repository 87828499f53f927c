"""Parses and evaluates ACLs and bucket policies. `gateway/s3/auth/` applies them to requests."""
