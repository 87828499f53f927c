"""The copy of the metadata on the data disks, from which a lost or outdated `data_dir` is restored."""
