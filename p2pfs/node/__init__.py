"""The node daemon. This is the only package that combines `core`, `store`, `net` and `green`."""
