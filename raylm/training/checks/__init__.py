"""Everything that is checked before a run starts, from cheapest to most expensive.

- `check_settings` in ../resolve.py needs no heavy package, so it reports most mistakes within a second.
- run.py reads the model's config and tokenizer, but no weights. It calls models.py, method.py and end_tokens.py.
- cluster.py asks the nodes that will run the workers.
"""
