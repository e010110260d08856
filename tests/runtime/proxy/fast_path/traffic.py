"""Requests and WebSockets for the fast path, and ways to see whether C or Python carried them."""

import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager

import trio
from trio.testing import MockClock

from meshlb.proxy.fast_path import session_callbacks
from tests.runtime.proxy.messages import get, head, ok
from tests.runtime.proxy.patience import SHORT_S
from tests.runtime.proxy.rig import Rig
from tests.runtime.proxy.wire import Message, Wire

TRUSTED = 'trusted_proxies = ["127.0.0.1"]\n'
KEY = b"X-Key: 1"
WEBSOCKET = (
    b"Connection: keep-alive, Upgrade",
    b"Upgrade: WebSocket",
    b"Sec-WebSocket-Version: 13",
    b"Sec-WebSocket-Key: AAECAwQFBgcICQoLDA0ODw==",
)
"""The fields of a handshake with a Connection list and mixed case, which C must accept too."""
BY_PYTHON = b"Proxy: a"
"""A field that C does not read, and that is not forwarded."""


def route(options: str) -> dict[str, str]:
    return {"listener": f'routes = [{{ pool = "app", {options} }}]'}


def sticky(by: str, name: str = "") -> dict[str, str]:
    return {"sticky": f'[[pool.app.sticky]]\nby = "{by}"\n' + (name and f'name = "{name}"')}


BY_KEY = sticky("header", "X-Key")


def by_python(rig: Rig) -> Counter[str]:
    """Return the reasons for which Python has carried requests since the last call."""
    rig.plane.stream_listeners[0].context.sum_up()
    reasons = rig.tally.by_python.copy()
    rig.tally.by_python.clear()
    return reasons


async def warmed_up(rig: Rig, request: bytes, response: bytes) -> tuple[Wire, Wire]:
    """Return a client and its backend after one exchange, which may have made a pin."""
    client, backend = await rig.asked(request)
    await backend.say(response)
    await client.message()
    by_python(rig)
    return client, backend


async def exchange(
    client: Wire, backend: Wire, request: bytes, response: bytes = ok()
) -> tuple[Message, Message]:
    await client.say(request)
    forwarded = await backend.message()
    await backend.say(response)
    return forwarded, await client.message()


def clients_in_c(rig: Rig) -> list:
    return list(rig.plane.stream_listeners[0].clients.native)


def keep_slow_clients_in_c(rig: Rig) -> None:
    """Keep a busy machine from deciding who owns a client, unless the test is about time-outs.

    After half a second, C gives Python a client that has not finished its handshake or its close.
    """
    opening = rig.plane.stream_listeners[0].clients.opening_plan
    if opening.idle_s > SHORT_S and not isinstance(trio.lowlevel.current_clock(), MockClock):
        opening.hand_over_after_s = opening.idle_s / 2


@contextmanager
def questions_asked() -> Iterator[list[str]]:
    """Collect the names of the questions about sessions that Python answers."""
    names = []

    def note(frame, event, _):
        if event == "call" and frame.f_globals is vars(session_callbacks):
            names.append(frame.f_code.co_name)

    sys.setprofile(note)
    try:
        yield names
    finally:
        sys.setprofile(None)


def switching(*fields: bytes) -> bytes:
    status = b"HTTP/1.1 101 Switching Protocols"
    return head(status, b"Upgrade: Websocket", b"Connection: upgrade", *fields)


async def asked(rig: Rig, *fields: bytes, target: bytes = b"/") -> tuple[Wire, Wire, Message]:
    """Return a new client that asks for a WebSocket, its backend, and the request there."""
    client = await rig.exchange(get(target, *WEBSOCKET, *fields))
    backend = await rig.accept()
    return client, backend, await backend.head()


async def talk(client: Wire, backend: Wire) -> None:
    await client.pass_to(backend, b"up")
    await backend.pass_to(client, b"down")
