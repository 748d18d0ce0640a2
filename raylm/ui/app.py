"""The FastAPI application of `raylm ui`."""

from fastapi import FastAPI, Request
from fastapi.exceptions import RequestValidationError
from fastapi.responses import HTMLResponse, Response

from raylm.config.ui import UiConfig
from raylm.errors import RaylmError
from raylm.pages.render import read_chart_library, render, render_document
from raylm.serving.middleware.asgi import make_error_body
from raylm.ui.fine_tuning import routes as fine_tuning
from raylm.ui.folder import NotFoundError
from raylm.ui.new_run import routes as new_run
from raylm.ui.views import routes as views

_SCRIPTS = ("pages/charts.js", "ui/views/views.js", "ui/new_run/new_run.js", "ui/shell.js")


def create_app(config: UiConfig) -> FastAPI:
    """Returns all routes, without the checks of token, host and origin."""
    app = FastAPI(title="raylm", docs_url=None, redoc_url=None)
    app.add_exception_handler(RaylmError, _respond_with_error)
    app.add_exception_handler(RequestValidationError, _respond_with_invalid_fields)
    app.include_router(fine_tuning.create_router(config))
    app.include_router(new_run.create_router(config))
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


def _respond_with_invalid_fields(request: Request, error: RequestValidationError) -> Response:
    """Responds with status 400 in OpenAI's format. FastAPI would use status 422, and repeat the request."""
    names = []
    lines = []
    for fault in error.errors():
        names.append(".".join(map(str, fault["loc"][1:])) or "request")
        problem = fault["msg"].removeprefix("Value error, ")
        if fault["type"] == "extra_forbidden":
            problem = "raylm does not support this field. Remove it"
        lines.append(f"{names[-1]}: {problem}.")
    body = make_error_body("\n".join(lines), "invalid_request_error", 400, names[0])
    return Response(body, 400, media_type="application/json")
