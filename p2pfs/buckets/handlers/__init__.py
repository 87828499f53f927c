"""The node's side of the verbs on buckets and objects."""
