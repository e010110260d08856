"""Defines the part of an `Exchange` that all its phases use; each phase extends this protocol."""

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

    def wait_in_task(self, phase: RequestPhase, work: Callable[[], Awaitable[None]]) -> None: ...

    def refuse(self, status: int, *, failed: Backend | None = None) -> None: ...

    def abort(self) -> None: ...
