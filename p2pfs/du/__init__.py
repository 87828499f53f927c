"""What names and folders take, and what removing them would free (docs/reference/CLIENT.md#du)."""
