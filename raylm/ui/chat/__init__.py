"""The chat of `raylm ui`: the view, and the routes of OpenAI's API that it forwards to its own or attached servers.

A request is validated (request.py), its model is found among those of all servers (catalog.py), and it is sent to that
server (server.py). The browser never contacts a server, so it needs neither its address nor its API key.
"""
