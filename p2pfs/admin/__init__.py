"""The operator's requests: reports about all subjects, and the maintenance of members and disks."""
