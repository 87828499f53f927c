"""Code shared by the API, the IPFS gateway, S3 and the dashboard."""
