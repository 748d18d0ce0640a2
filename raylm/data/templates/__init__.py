"""Chat templates, which convert a conversation to the sequences that train its assistant turns."""
