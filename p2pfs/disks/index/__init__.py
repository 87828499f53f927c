"""What is stored, what is live and which stripes exist. Each of these indexes can be rebuilt."""
