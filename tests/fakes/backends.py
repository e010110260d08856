"""The demo's backends in this process, without a mesh in between, and a node for their sessions."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import cast

from hypercorn.config import Config
from hypercorn.trio import serve
from hypercorn.typing import ASGIFramework

from meshlb.demo.backend import ChatRoom, build_app
from meshlb.demo.shop import ShopSessions
from tests.fakes.values import ValuesInMemory
from tests.runtime.redis.kit import serving
from tests.tasks import running_tasks

NODES = {"lb-1": "127.0.0.1:8080", "lb-2": "127.0.0.1:8081"}
SECURE_NODES = {"lb-1": "127.0.0.1:8443", "lb-2": "127.0.0.1:8444"}


@asynccontextmanager
async def backends(
    *names: str, values: ValuesInMemory | None = None
) -> AsyncIterator[dict[str, str]]:
    """Serve a backend for each name; yields their addresses. Their sessions are in `values`."""
    addresses: dict[str, str] = {}
    async with (
        serving(values=values or ValuesInMemory()) as redis,
        running_tasks() as nursery,
    ):
        sessions = ShopSessions([str(redis)])
        for name in names:
            config = Config()
            config.bind = ["127.0.0.1:0"]
            config.errorlog = None
            app = cast("ASGIFramework", build_app(ChatRoom(name, NODES, sessions, SECURE_NODES)))
            (bound,) = await nursery.start(serve, app, config)
            addresses[name] = bound.removeprefix("http://")
        yield addresses
