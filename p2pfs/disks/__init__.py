"""One block store over a node's disks. It knows no network, and its calls block, so they run in native threads."""
