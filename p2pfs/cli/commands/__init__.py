"""The commands of `p2pfs-cli`. `cli/command_table.py` maps their names to these functions."""
