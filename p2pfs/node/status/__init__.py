"""Reports on the node and the cluster: health, problems, space, gauges and diagnostics."""
