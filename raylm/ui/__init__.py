"""The web UI (`raylm ui`) and its HTTP API, for uploading data, training, comparing runs and chatting.

There's no database; all state lives in the runs folder. The browser loads an empty shell and fills it with HTML
fragments from `/views`. It authenticates with a bearer token like any other API client, because a cookie would also be
sent to other servers on the same host.
"""
