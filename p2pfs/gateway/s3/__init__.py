"""The S3 door: buckets and objects for programs that speak the protocol of Amazon S3."""
