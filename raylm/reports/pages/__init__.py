"""Components shared by report.html, a server's chat page and the web UI.

There's no build step. Jinja renders the HTML and escapes all text. Each page inlines its styles and scripts, and its
content security policy blocks everything else.
"""
