"""The components of all web pages: report.html, the chat page of a server, and `raylm ui`.

There is no build step. Jinja renders the HTML and escapes all text. A page contains its style sheet and its scripts,
and its content security policy allows nothing else.
"""
