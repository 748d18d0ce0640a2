"""`raylm data` and the data estimate in `raylm plan`."""
