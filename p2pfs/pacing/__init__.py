"""Transfers at a client's pace that hold nothing scarce while they wait, for the node and its gateways."""
