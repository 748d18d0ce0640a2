"""The routes behind the Chat, Export, Evaluate and Unload buttons."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from fastapi import APIRouter, FastAPI

from raylm.ui.commands.manager import CommandManager
from raylm.ui.commands.spec import CommandName


def create_router(commands: CommandManager) -> APIRouter:
    """Returns the routes. Their commands stop when the application shuts down."""

    @asynccontextmanager
    async def stop_at_shutdown(app: FastAPI) -> AsyncIterator[None]:
        yield
        await asyncio.to_thread(commands.close)

    router = APIRouter(prefix="/commands", lifespan=stop_at_shutdown, include_in_schema=False)

    @router.post("/{name}/start")
    def start(name: CommandName, run: str) -> None:
        commands.start(name, run)

    @router.post("/{name}/stop")
    def stop(name: CommandName) -> None:
        commands.stop(name)

    return router
