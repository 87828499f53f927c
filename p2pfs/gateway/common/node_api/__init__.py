"""The requests that only gateways send to the node, by subject. `CallerNode` has the checks of rights."""
