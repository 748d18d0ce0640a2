"""The FastAPI application of `raylm ui`."""

from fastapi import FastAPI, Request
from fastapi.responses import HTMLResponse, Response

from raylm.config.ui import UiConfig
from raylm.errors import RaylmError
from raylm.pages.render import render, render_document
from raylm.serving.middleware.asgi import make_error_body
from raylm.ui.chat import routes as chat
from raylm.ui.folder import NotFoundError

_SCRIPTS = ("pages/chat.js", "ui/shell.js")


def create_app(config: UiConfig) -> FastAPI:
    """Returns all routes, without the checks of token, host and origin."""
    app = FastAPI(title="raylm", docs_url=None, redoc_url=None)
    app.add_exception_handler(RaylmError, _respond_with_error)
    app.include_router(chat.create_router(config))
    shell = render("ui/shell.html.jinja", config=config)
    page = render_document("raylm", shell, scripts=_SCRIPTS, is_served=True)

    @app.get("/", include_in_schema=False)
    def show_page() -> HTMLResponse:
        return HTMLResponse(page)

    return app


def _respond_with_error(request: Request, error: RaylmError) -> Response:
    """Responds with the message of the command line, in OpenAI's format."""
    status = 404 if isinstance(error, NotFoundError) else 400
    return Response(make_error_body(str(error), "invalid_request_error", status), status, media_type="application/json")
