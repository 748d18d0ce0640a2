"""What a run stores, and how to find, lock and read it."""
