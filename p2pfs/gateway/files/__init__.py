"""Presents pins, stored directories and buckets as one tree of folders and files."""
