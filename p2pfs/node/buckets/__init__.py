"""Works on buckets inside the node: objects, encryption, lifecycle rules and event notifications."""
