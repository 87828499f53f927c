"""Reads or converts the files that only earlier releases wrote (docs/internals/STORE.md#formats).

Nothing here may be deleted: such a file can arrive at any time, on a disk that was absent or from a backup.
"""
