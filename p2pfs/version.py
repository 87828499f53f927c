"""Defines the version number, which setup.cfg, `--version` and the membership records read."""

VERSION = "0.11.0"
