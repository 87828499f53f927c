"""The verbs on buckets and their objects."""
