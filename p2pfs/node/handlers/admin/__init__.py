"""The verbs with which operators inspect and maintain a cluster."""
