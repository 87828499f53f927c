"""The S3 gateway, which serves buckets and objects through the Amazon S3 API."""
