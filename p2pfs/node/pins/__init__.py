"""Finds, lists and prunes pins by the names and REFs that users give."""
