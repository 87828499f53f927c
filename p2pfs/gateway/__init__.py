"""The HTTP and S3 gateways. Each runs in a process beside the node and talks to the node like any other client."""
