"""Serves LoRA adapters alongside their base model.

store.py reads their files, checks.py checks them before a server starts, pool.py loads them into an engine, and
routes.py makes them available to requests.
"""
