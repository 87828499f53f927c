"""The read path: delivers verified files and blocks to clients, in order or into a file."""
