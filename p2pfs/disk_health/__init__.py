"""The disks as their operator sees them: which drives they are, what SMART says, what is wrong, and the remedy."""
