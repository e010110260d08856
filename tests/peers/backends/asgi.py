"""An application behind Hypercorn, which takes HTTP/2 and HTTP/1.1 at one address.

It says by which version of HTTP it was asked, as a page and as the first message of a WebSocket,
whose messages it echoes.
"""

from typing import cast

import trio
from hypercorn.config import Config
from hypercorn.trio import serve
from hypercorn.typing import ASGIFramework
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import PlainTextResponse
from starlette.routing import Route, WebSocketRoute
from starlette.websockets import WebSocket

from tests.peers.backends.arguments import parse_arguments


async def page(request: Request) -> PlainTextResponse:
    return PlainTextResponse(request.scope["http_version"])


async def chat(socket: WebSocket) -> None:
    await socket.accept()
    await socket.send_text(socket.scope["http_version"])
    async for text in socket.iter_text():
        await socket.send_text(text)


def main() -> None:
    given = parse_arguments(cert=None, key=None)  # With both, it speaks TLS.
    config = Config()
    config.bind = [f"127.0.0.1:{given.port}"]
    config.certfile, config.keyfile = given.cert, given.key
    app = Starlette(routes=[Route("/", page), WebSocketRoute("/chat", chat)])
    trio.run(serve, cast("ASGIFramework", app), config)


if __name__ == "__main__":
    main()
