"""Records chat completions and the feedback on them, so that a model can be trained on them (docs/feedback.md)."""
