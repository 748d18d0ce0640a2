"""Chat routes."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Annotated

from fastapi import APIRouter, Body
from fastapi.responses import HTMLResponse, StreamingResponse

from raylm.config.ui import UiConfig
from raylm.ui.chat.markdown import render_markdown
from raylm.ui.chat.view import render_chat
from raylm.ui.commands.manager import CommandManager
from raylm.ui.commands.spec import ReplyRequest
from raylm.ui.folder import NotFoundError

_CHUNK_BYTES = 2**16


def create_router(config: UiConfig, commands: CommandManager) -> APIRouter:
    """Returns the view, and the routes that its script calls."""
    router = APIRouter(include_in_schema=False)

    @router.get("/views/chat")
    def show_chat(run: str | None = None, key: str | None = None) -> HTMLResponse:
        return HTMLResponse(render_chat(Path(config.folder).resolve(), commands, run, key))

    @router.post("/chat/markdown")
    def show_markdown(text: Annotated[str, Body(embed=True)]) -> HTMLResponse:
        return HTMLResponse(render_markdown(text))

    @router.post("/chat/reply")
    def stream_reply(request: ReplyRequest, key: str | None = None) -> StreamingResponse:
        command = commands.get("chat")
        chat = commands.loaded_chat
        # Another tab may have loaded a newer export, or a run whose base has the same name.
        if chat is None or command is None or key not in (None, command.model_key) or request.model not in chat.models:
            raise NotFoundError("chat", f"{request.model} isn't loaded.", "Load the run again to continue.")
        return StreamingResponse(relay_reply(chat.socket, request), media_type="text/event-stream")

    return router


async def relay_reply(socket: str, request: ReplyRequest) -> AsyncIterator[bytes]:
    """Yields the chat process's events. Starlette cancels this when the browser disconnects, which stops the model."""
    with suppress(OSError):  # the process has ended, and chat.js reports the unfinished reply
        reader, writer = await asyncio.open_unix_connection(socket)
        with closing(writer):
            writer.write(request.model_dump_json().encode())
            writer.write_eof()
            while chunk := await reader.read(_CHUNK_BYTES):
                yield chunk
