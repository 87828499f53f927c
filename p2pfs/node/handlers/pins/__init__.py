"""The verbs that list, change and remove pins."""
