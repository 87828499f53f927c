"""What HTTP clients find: a process beside the node that serves them, and asks the node like any other client."""
