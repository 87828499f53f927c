"""Keeps the disk as the catalog wants it: finds what lacks, fetches it, collects what nobody wants, reads all again."""
