"""The local side of `get --update`: compares an existing directory, replaces its files and deletes others."""
