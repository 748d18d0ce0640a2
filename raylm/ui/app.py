"""The FastAPI application of `raylm ui`."""

from fastapi import FastAPI
from fastapi.responses import HTMLResponse

from raylm.config.ui import UiConfig
from raylm.pages.render import render, render_document
from raylm.ui.errors import add_error_handlers

_SCRIPTS = ("ui/shell.js",)


def create_app(config: UiConfig) -> FastAPI:
    """Returns all routes, without the checks of token, host and origin (server/guard.py)."""
    app = FastAPI(title="raylm", docs_url=None, redoc_url=None)
    add_error_handlers(app)
    shell = render("ui/shell.html.jinja", config=config)
    page = render_document("raylm", shell, scripts=_SCRIPTS, is_served=True)

    @app.get("/", include_in_schema=False)
    def show_page() -> HTMLResponse:
        return HTMLResponse(page)

    return app
