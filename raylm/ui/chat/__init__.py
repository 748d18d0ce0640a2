"""The web UI's chat view, and the route that passes its messages to the process with the models (commands/chat.py)."""
