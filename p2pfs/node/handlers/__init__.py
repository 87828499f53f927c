"""Answers requests: a function a verb, and what these functions work with."""
