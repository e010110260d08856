"""Defines the part of an `Exchange` that all its phases use; each phase extends this protocol.

An exchange proxies a client's request. Its phases are what it waits for, such as a connection.
"""

from collections.abc import Awaitable, Callable
from typing import Protocol

from meshlb.proxy.context.listener_context import ListenerContext
from meshlb.proxy.exchange.client_connection import ClientConnection
from meshlb.proxy.exchange.request_state import (
    RequestPhase,
    RequestState,
)
from meshlb.upstream.backend import Backend


class RunningExchange(Protocol):
    """An exchange that has a request; `Exchange` describes the members."""

    context: ListenerContext
    connection: ClientConnection
    closed: bool

    @property
    def state(self) -> RequestState: ...

    def wait_in_task(self, phase: RequestPhase, work: Callable[[], Awaitable[None]]) -> None:
        """Enter `phase`, and run `work` in a trio task. Pause reading from the client meanwhile."""

    def refuse(self, status: int, *, failed: Backend | None = None) -> None:
        """Answer with `status` in place of a backend; `failed` is the backend at fault."""

    def abort(self) -> None: ...
