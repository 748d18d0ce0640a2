"""The web UI's chat view, and the OpenAI-compatible routes it proxies to its own or attached servers.

Each request is validated (request.py), matched to a server by model name (catalog.py) and forwarded (server.py). The
browser never contacts a model server, so it doesn't need the address or API key.
"""
