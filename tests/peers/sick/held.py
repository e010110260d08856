"""WebSockets and long downloads at the floating address, which show what a move costs."""

import socket
import threading
from contextlib import suppress

from websockets.exceptions import WebSocketException
from websockets.sync.client import ClientConnection, connect

from tests.peers.sick.site import FLOATING, WEB_PORT, Site

EACH = 2
"""How many connections of each kind are held."""
PAUSE_S, SILENT_S_MAX = 1.0, 20.0


class HeldConnections:
    """Connections that are opened once.

    Attributes:
        lost: the kind of each one that has been cut, or silent for `SILENT_S_MAX`.
    """

    def __init__(self, site: Site) -> None:
        self.lost: list[str] = []
        self._is_over = threading.Event()
        for number in range(EACH):
            with site.switch.entered():
                chat, film = (
                    site.stack.enter_context(socket.create_connection((FLOATING, WEB_PORT)))
                    for _ in range(2)
                )
            websocket = connect(
                "ws://shop/chat/", sock=chat, ping_interval=None, open_timeout=60, close_timeout=0
            )
            site.stack.enter_context(websocket)
            film.sendall(b"GET /film HTTP/1.1\r\nHost: shop\r\nX-Session: film%d\r\n\r\n" % number)
            film.settimeout(SILENT_S_MAX)
            assert film.recv(12) == b"HTTP/1.1 200"
            threading.Thread(target=self._chat, args=(websocket,), daemon=True).start()
            threading.Thread(target=self._watch, args=(film,), daemon=True).start()
        site.stack.callback(self._is_over.set)

    def _chat(self, websocket: ClientConnection) -> None:
        with suppress(OSError, WebSocketException):
            while not self._is_over.wait(PAUSE_S):
                websocket.send("hello")
                websocket.recv(SILENT_S_MAX)
        self.lost.append("WebSocket")

    def _watch(self, film: socket.socket) -> None:
        with suppress(OSError):
            while not self._is_over.wait(PAUSE_S) and film.recv(1 << 20):
                pass
        self.lost.append("download")
