"""The members of the cluster, the connections to them, and the time that they agree on."""
