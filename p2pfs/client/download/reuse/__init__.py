"""Takes content from local files instead of fetching it."""
