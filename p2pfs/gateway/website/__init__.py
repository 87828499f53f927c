"""Serves buckets as static websites, as the website endpoints of Amazon S3 do. See docs/WEBSITES.md."""
