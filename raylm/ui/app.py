"""The FastAPI application of `raylm ui`."""

from fastapi import FastAPI, Request
from fastapi.responses import HTMLResponse, Response

from raylm.config.ui import UiConfig
from raylm.errors import RaylmError
from raylm.pages.render import read_chart_library, render, render_document
from raylm.serving.middleware.asgi import make_error_body
from raylm.ui.folder import NotFoundError
from raylm.ui.views import routes as views

_SCRIPTS = ("pages/charts.js", "ui/views/views.js", "ui/shell.js")


def create_app(config: UiConfig) -> FastAPI:
    """Returns all routes, without the checks of token, host and origin."""
    app = FastAPI(title="raylm", docs_url=None, redoc_url=None)
    app.add_exception_handler(RaylmError, _respond_with_error)
    shell = render("ui/shell.html.jinja", config=config)
    page = render_document("raylm", shell, scripts=_SCRIPTS, is_served=True)

    @app.get("/", include_in_schema=False)
    def show_page() -> HTMLResponse:
        return HTMLResponse(page)

    @app.get("/plotly.min.js", include_in_schema=False)
    def send_chart_library() -> Response:
        return Response(read_chart_library(), media_type="text/javascript", headers={"cache-control": "max-age=86400"})

    app.include_router(views.create_router(config))
    return app


def _respond_with_error(request: Request, error: RaylmError) -> Response:
    """Responds with the message of the command line, in OpenAI's format."""
    status = 404 if isinstance(error, NotFoundError) else 400
    return Response(make_error_body(str(error), "invalid_request_error", status), status, media_type="application/json")
