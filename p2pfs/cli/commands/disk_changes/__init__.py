"""`disk add` and `disk replace`, which work on the files of the node's machine too."""
