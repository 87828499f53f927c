"""The streams between a node and its clients: records in, content and rows out."""
