"""The blocks of one disk, each large one in a file of its own."""
