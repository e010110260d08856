"""An application that is deployed again and again: each response names its backend and process.

Run as `python -m tests.peers.backends.deployed --name NAME --port PORT`. `/login` sets a
JSESSIONID, `/slow/SECONDS` takes that long, and a WebSocket answers each message like a request.
"""

import asyncio
import os
import secrets
from contextlib import suppress
from http import HTTPStatus

from websockets.asyncio.server import ServerConnection, serve
from websockets.exceptions import ConnectionClosed
from websockets.http11 import Request, Response

from tests.peers.backends.arguments import parse_arguments


async def run(name: str, port: int) -> None:
    me = f"{name} {os.getpid()}"

    async def talk(connection: ServerConnection) -> None:
        with suppress(ConnectionClosed):
            async for _ in connection:
                await connection.send(me)

    async def respond(connection: ServerConnection, request: Request) -> Response | None:
        if "Upgrade" in request.headers:
            return None
        if request.path.startswith("/slow/"):
            await asyncio.sleep(float(request.path.removeprefix("/slow/")))
        response = connection.respond(HTTPStatus.OK, me)
        if request.path == "/login":
            response.headers["Set-Cookie"] = f"JSESSIONID={secrets.token_hex(16)}"
        return response

    async with serve(
        talk, "127.0.0.1", port, process_request=respond, open_timeout=None, ping_interval=None
    ):
        await asyncio.get_running_loop().create_future()


if __name__ == "__main__":
    arguments = parse_arguments()
    asyncio.run(run(arguments.name, arguments.port))
