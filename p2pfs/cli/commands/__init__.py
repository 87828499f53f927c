"""The commands of `p2pfs-cli`. `COMMANDS` in `cli/run_command.py` maps their names to these functions."""
