"""The job `changes` of `make bench-peers`: new versions of files, sent with p2pfs, rsync and restic."""
