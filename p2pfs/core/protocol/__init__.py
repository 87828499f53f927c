"""The wire protocol: its grammar, verbs and batch encodings."""
