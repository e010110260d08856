"""A demo backend: a shop whose visitors chat.

This is the kind of application that meshlb exists for. The chat is in the memory of this process,
so a visitor who comes back to another backend loses it. The visitor's name and basket are in a
session that all backends share (`shop`). Run as

    python -m meshlb.demo.backend --name s1 --port 9001 --node lb-1=127.0.0.1:8080 … \
        --sessions 127.0.0.1:6379 …
"""

import argparse
import json
import os
import time
from collections import deque
from dataclasses import asdict
from importlib.resources import files
from typing import Any, Final, cast

import trio
from hypercorn.config import Config
from hypercorn.trio import serve
from hypercorn.typing import ASGIFramework
from starlette.applications import Starlette
from starlette.requests import HTTPConnection, Request
from starlette.responses import HTMLResponse, JSONResponse, PlainTextResponse, Response
from starlette.routing import Route, WebSocketRoute
from starlette.websockets import WebSocket, WebSocketDisconnect

from meshlb.bounded import keep_newest
from meshlb.demo.shop import GOODS, ShopSession, ShopSessions
from meshlb.text.host_port import split_port

HISTORY_MAX: Final = 200
TEXT_CHARACTERS_MAX: Final = 500
MESSAGE_BYTES_MAX: Final = 16_384
OUTBOX_MAX: Final = 256
"""The number of messages that may be queued for a slow visitor, who is disconnected beyond that."""
VISITORS_MAX: Final = 10_000
"""The number of visitors that are remembered; the one who has been silent longest is evicted."""
VISITOR_COOKIE: Final = "visitor"

Message = dict[str, Any]


class ChatRoom:
    """The chat of this backend, which lives as long as the process."""

    def __init__(
        self,
        name: str,
        nodes: dict[str, str],
        sessions: ShopSessions,
        secure_nodes: dict[str, str] | None = None,
    ) -> None:
        self.name = name
        self.sessions = sessions
        self.boot_id = os.urandom(4).hex()
        """A random id, by which clients notice that this backend has restarted."""
        self.nodes = nodes
        self.secure_nodes = secure_nodes or {}
        """The nodes' TLS addresses, by name. A page that was loaded over TLS may use only these."""
        self.history: deque[Message] = deque(maxlen=HISTORY_MAX)
        self.message_counts: dict[str, int] = {}
        """How many messages of each visitor this process has received."""
        self.outboxes: set[trio.MemorySendChannel[Message]] = set()

    def about(self, request: HTTPConnection) -> Message:
        """Return which backend responds, and through which node the request came."""
        address = request.headers.get("x-forwarded-host", "")
        _, port = split_port(address)
        is_secure = request.headers.get("x-forwarded-proto") == "https"
        nodes = self.secure_nodes if is_secure else self.nodes
        # The nodes of the demo differ in their ports.
        node = next(
            (name for name, node_address in nodes.items() if node_address.endswith(f":{port}")),
            address,
        )
        return {"backend": self.name, "boot": self.boot_id, "node": node, "nodes": nodes}

    def post(self, visitor: str, text: str) -> None:
        """Remember a message, and send it to all visitors of this backend."""
        keep_newest(
            self.message_counts, visitor, self.message_counts.get(visitor, 0) + 1, VISITORS_MAX
        )
        message = {
            "type": "message",
            "who": visitor,
            "text": text,
            "at": round(time.time(), 1),
            "said": self.message_counts[visitor],
        }
        self.history.append(message)
        self.broadcast(message)

    def broadcast(self, message: Message) -> None:
        """Put a message in every outbox; close a full one, whose visitor then reconnects."""
        for outbox in tuple(self.outboxes):
            try:
                outbox.send_nowait(message)
            except trio.WouldBlock:
                self.outboxes.discard(outbox)
                outbox.close()


def visitor_of(connection: HTTPConnection) -> str:
    """Return the name in the visitor's cookie, or a new name if there is none."""
    cookie_value = connection.cookies.get(VISITOR_COOKIE, "")
    return (
        cookie_value if cookie_value.isalnum() and len(cookie_value) <= 32 else os.urandom(4).hex()
    )


def build_app(room: ChatRoom) -> Starlette:
    """Return the application of one backend, with its pages and its chat."""

    async def page(request: Request) -> Response:
        text = files("meshlb.demo").joinpath("shop.html").read_text(encoding="utf-8")
        response = HTMLResponse(text, headers={"Cache-Control": "no-store"})
        response.set_cookie(VISITOR_COOKIE, visitor_of(request), samesite="lax")
        return response

    async def about(request: Request) -> Response:
        return JSONResponse(room.about(request), headers={"Cache-Control": "no-store"})

    async def healthz(request: Request) -> Response:
        return PlainTextResponse("ok")

    async def chat(socket: WebSocket) -> None:
        await _chat(room, socket)

    return Starlette(
        routes=[
            Route("/", page),
            Route("/about", about),
            Route("/healthz", healthz),
            WebSocketRoute("/chat", chat),
        ]
    )


async def _chat(room: ChatRoom, socket: WebSocket) -> None:
    visitor = visitor_of(socket)
    await socket.accept()
    session = await room.sessions.open(visitor)

    outbox, inbox = trio.open_memory_channel[Message](OUTBOX_MAX)
    welcome = {
        "type": "welcome",
        **room.about(socket),
        "visitor": visitor,
        "remembered": room.message_counts.get(visitor, 0),
        "history": list(room.history),
        "goods": GOODS,
        "session": _as_message(session),
    }
    outbox.send_nowait(welcome)
    room.outboxes.add(outbox)
    room.broadcast({"type": "present", "count": len(room.outboxes)})

    try:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_send_loop, socket, inbox)
            await _receive_loop(room, visitor, socket, outbox)
            nursery.cancel_scope.cancel()
    finally:
        room.outboxes.discard(outbox)
        room.broadcast({"type": "present", "count": len(room.outboxes)})


async def _receive_loop(
    room: ChatRoom, visitor: str, socket: WebSocket, outbox: trio.MemorySendChannel[Message]
) -> None:
    """Handle the visitor's messages, each of which adds to the basket or is a line of chat."""
    while True:
        try:
            request = json.loads(await socket.receive_text())
            if request.get("put") in GOODS:
                session = await room.sessions.put(visitor, request["put"])
                await outbox.send({"type": "basket", "session": _as_message(session)})
            else:
                room.post(visitor, str(request["text"])[:TEXT_CHARACTERS_MAX])
        except WebSocketDisconnect, trio.ClosedResourceError:
            return
        except ValueError, KeyError, TypeError, AttributeError:
            await socket.close(1003)  # The close code for "unsupported data".
            return


def _as_message(session: ShopSession | None) -> Message | None:
    """Return a session as JSON fields; None if no node could return it just now."""
    return None if session is None else asdict(session)


async def _send_loop(socket: WebSocket, inbox: trio.MemoryReceiveChannel[Message]) -> None:
    async for message in inbox:
        await socket.send_text(json.dumps(message))
    await socket.close(1013)  # "Try again later": `broadcast` has closed the full outbox.


def main() -> None:
    """Serve until killed or interrupted."""
    parser = argparse.ArgumentParser(description="A demo backend of meshlb.")
    parser.add_argument("--name", required=True)
    parser.add_argument("--port", type=int, required=True)
    parser.add_argument("--node", action="append", default=[], metavar="NAME=ADDRESS")
    parser.add_argument("--secure-node", action="append", default=[], metavar="NAME=ADDRESS")
    parser.add_argument("--sessions", nargs="+", default=[], metavar="ADDRESS")
    arguments = parser.parse_args()
    nodes = dict(node.split("=", 1) for node in arguments.node)
    secure_nodes = dict(node.split("=", 1) for node in arguments.secure_node)
    config = Config()
    config.bind = [f"127.0.0.1:{arguments.port}"]
    config.errorlog = None
    config.keep_alive_timeout = 75.0
    config.keep_alive_max_requests = 1_000_000
    config.websocket_max_message_size = MESSAGE_BYTES_MAX
    room = ChatRoom(arguments.name, nodes, ShopSessions(arguments.sessions), secure_nodes)
    app = cast("ASGIFramework", build_app(room))
    trio.run(serve, app, config)


if __name__ == "__main__":
    main()
