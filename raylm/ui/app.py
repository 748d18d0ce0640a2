"""The web UI's FastAPI application."""

from fastapi import FastAPI
from fastapi.responses import HTMLResponse, Response

from raylm.config.ui import UiConfig
from raylm.reports.pages.render import read_chart_library, render, render_document
from raylm.ui.chat import routes as chat
from raylm.ui.commands import routes as commands
from raylm.ui.commands.manager import CommandManager
from raylm.ui.errors import add_error_handlers
from raylm.ui.fine_tuning import routes as fine_tuning
from raylm.ui.new_run import routes as new_run
from raylm.ui.views import routes as views

_SCRIPTS = (
    "reports/pages/charts.js",
    "ui/views/views.js",
    "ui/new_run/data_file.js",
    "ui/new_run/new_run.js",
    "reports/pages/chat.js",
    "ui/shell.js",
)


def create_app(config: UiConfig) -> FastAPI:
    """Returns the app with all its routes, but no token, host or origin checks."""
    app = FastAPI(title="raylm", docs_url=None, redoc_url=None)
    add_error_handlers(app)
    shell = render("ui/shell.html.jinja", config=config)
    page = render_document("raylm", shell, scripts=_SCRIPTS, is_served=True)

    @app.get("/", include_in_schema=False)
    def show_page() -> HTMLResponse:
        return HTMLResponse(page)

    @app.get("/plotly.min.js", include_in_schema=False)
    def send_chart_library() -> Response:
        return Response(read_chart_library(), media_type="text/javascript", headers={"cache-control": "max-age=86400"})

    manager = CommandManager(config)
    app.include_router(commands.create_router(manager))
    app.include_router(views.create_router(config, manager))
    app.include_router(fine_tuning.create_router(config, on_resume=manager.stop_export))
    app.include_router(new_run.create_router(config))
    app.include_router(chat.create_router(config, manager))
    return app
