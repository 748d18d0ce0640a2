"""Chat routes. Runs are read in threads, since they may be on a slow network file system."""

import asyncio
from pathlib import Path
from typing import Annotated

from fastapi import APIRouter, Body, Request
from fastapi.responses import HTMLResponse, JSONResponse, Response

from raylm.config.ui import UiConfig
from raylm.ui.chat.catalog import ModelCatalog, fetch_catalog
from raylm.ui.chat.markdown import render_markdown
from raylm.ui.chat.request import parse_body
from raylm.ui.chat.runs import read_chat_run
from raylm.ui.chat.server import ChatServer, ForwardedResponse, create_servers
from raylm.ui.chat.view import render_chat
from raylm.ui.commands.manager import CommandManager


def create_router(config: UiConfig, commands: CommandManager) -> APIRouter:
    """Returns the view and the forwarded routes. Raises ConfigError and ServingError for invalid servers or keys."""
    router = APIRouter()
    attached = create_servers(config)
    folder = Path(config.folder)

    async def fetch_all_models() -> ModelCatalog:
        servers = list(attached)
        own = commands.get("serve")
        if own and own.state == "ready":
            servers.append(ChatServer(own.report.url, own.api_key, run_name=own.spec.run_name))
        return await fetch_catalog(servers, folder)

    @router.post("/chat/load", include_in_schema=False)
    async def load_run(run: str, force: bool = False) -> None:
        """Starts a server for a run, unless an attached server already has it.

        Args:
            force: Start even if an attached server doesn't respond. It may still be loading, on the same GPU.
        """
        catalog = await fetch_catalog(attached, folder)
        if catalog.problems and not force:
            return
        chat_run = await asyncio.to_thread(read_chat_run, folder, run)
        if not (chat_run and catalog.list_serving(chat_run)):
            await asyncio.to_thread(commands.start, "serve", run)

    @router.get("/views/chat", include_in_schema=False)
    async def show_chat(model: str | None = None, second: str | None = None, run: str | None = None) -> HTMLResponse:
        catalog = await fetch_all_models()
        return HTMLResponse(
            await asyncio.to_thread(render_chat, catalog, commands, model=model, second=second, run_name=run)
        )

    @router.post("/chat/markdown", include_in_schema=False)
    def show_markdown(text: Annotated[str, Body(embed=True)]) -> HTMLResponse:
        return HTMLResponse(render_markdown(text))

    @router.get("/v1/models")
    async def list_models() -> JSONResponse:
        """Lists the models of all servers. `warnings` has a message for each server whose models are missing."""
        catalog = await fetch_all_models()
        cards = [model.card.model_dump(exclude_unset=True) | {"id": model.name} for model in catalog.models]
        return JSONResponse({"object": "list", "data": cards, "warnings": catalog.problems})

    @router.post("/v1/chat/completions")
    async def complete_chat(request: Request) -> Response:
        """Forwards a chat request to the server of its model."""
        chat = parse_body(await request.body())
        catalog = await fetch_all_models()
        model = await asyncio.to_thread(catalog.find, chat.model)
        chat.model = model.card.id
        body = chat.model_dump_json(exclude_unset=True, by_alias=True)
        return ForwardedResponse(model.server, body)

    return router
