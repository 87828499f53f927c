"""Finds things among the versions of pins: by their age, by a pattern, and by the changes of a path."""
