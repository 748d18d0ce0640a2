"""Records chat completions and the feedback on them."""
