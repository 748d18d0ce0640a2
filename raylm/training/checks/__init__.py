"""Everything that is checked before a run starts, from cheapest to most expensive.

- `check_settings` in ../resolve.py needs no heavy package, so it reports most mistakes within a second.
- `resolve_with_tokenizer` reads the model's config and tokenizer. It calls models.py, method.py and end_tokens.py,
  which may change the template.
- cluster.py and disk.py ask the nodes that will run the workers.
"""
