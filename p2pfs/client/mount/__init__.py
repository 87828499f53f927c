"""A read-only FUSE file system of stored content.

It speaks the kernel's protocol itself, because an open file keeps its content only if a replaced name gets a new inode.
libfuse's path API, which mfusepy binds, has one inode for each path, so the old file reads the new one's cached pages.
The bindings of its inode API need a compiler.
"""
