"""The verbs that store, read and describe content."""
