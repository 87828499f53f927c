"""The rules for buckets and objects, which the gateway and the node share."""
