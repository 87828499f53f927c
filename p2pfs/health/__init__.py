"""What `status`, the alerts and the console say, and how it follows from what nodes report."""
