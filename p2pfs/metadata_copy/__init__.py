"""The copy of a node's metadata on its data disks, from which a lost `data_dir` is restored."""
