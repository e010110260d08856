"""The server of the admin API: Hypercorn, as a task in the node's nursery.

Anybody who reaches the port could use up the node's descriptors. So a connection counts as
unauthenticated unless it has a request in progress that only operators may make. Such
connections are limited in number and in duration.
"""

import math
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing
from functools import partial
from typing import TYPE_CHECKING, Final, cast

import structlog
import trio
from hypercorn.app_wrappers import ASGIWrapper
from hypercorn.config import Config
from hypercorn.trio.tcp_server import TCPServer
from hypercorn.trio.worker_context import WorkerContext
from hypercorn.typing import ASGIFramework, ConnectionState
from starlette.types import ASGIApp, Receive, Scope, Send

from meshlb.admin.callers import CONNECTION
from meshlb.admin.earlier_witness import replace_api_if_needed
from meshlb.admin.guard import OPEN_HERE, OPEN_PATHS, Guard, error_response
from meshlb.config import AdminSettings
from meshlb.config.admin_tokens import AdminToken
from meshlb.logs.bugs import first_failure, frames_of, report_bug
from meshlb.logs.throttle import LogThrottle
from meshlb.net import own_time
from meshlb.net.admin_port.listening import BACKLOG_CONNECTIONS, AdminSocket, open_own
from meshlb.net.admin_port.local_users import is_owners
from meshlb.net.containment import keep_running, run_once
from meshlb.net.sockets.accepting import accept_streams
from meshlb.net.sockets.strangers import Strangers

if TYPE_CHECKING:
    from meshlb.net.admin_port.tls import AdminTls, TlsStream

UNAUTHENTICATED_MAX: Final = 512
"""The most connections without an operator's request in progress; a further one replaces the one
that has been quiet for the longest time. A script may ask for hundreds of backends at once."""

UNAUTHENTICATED_S: Final = 10.0
"""How long an unauthenticated connection stays open after its last allowed request.

Hypercorn's own time-out misses some connections, such as those with only an HTTP/2 preface.
"""

LOG_EVERY_S: Final = 60.0
"""The time between two log lines about failed connections, which anybody can cause."""

log = structlog.get_logger()

replace_api_if_needed()  # Releases up to 0.3.1 import this module just before the API.


class _AdminConnection:
    """A connection that is treated as unauthenticated, except during an operator's request.

    Attributes:
        scope: cancelled when the connection has to end.
    """

    def __init__(
        self,
        stream: trio.SocketStream,
        app: ASGIApp,
        unauthenticated: Strangers,
        token: Callable[[], str | None],
        scope: "own_time.Timeout",
    ) -> None:
        self._stream = stream
        self._app = app
        self._token = token
        self._unauthenticated = unauthenticated
        self._operator_requests = 0
        self._places: list[Callable[[], None]] = [self.close]
        """The connection's entries in `Strangers`, one per descriptor; TLS needs a second one."""
        self._secure: TlsStream | None = None
        self.scope = scope
        self._renew()

    async def open(self, tls: "AdminTls | None") -> "TlsStream | trio.SocketStream | None":
        """Return the stream that carries HTTP; None if the client's handshake has failed."""
        if tls is not None:
            self._places.append(partial(self.close))
            self._renew()
            try:
                self._secure = await tls.accept(self._stream.socket)
            except (OSError, trio.ClosedResourceError):
                return None
        return self._secure or self._stream

    def behind(self, tls: "Callable[[], AdminTls | None]", app: ASGIApp) -> ASGIApp:
        """Wrap `app` so that it refuses requests that the current TLS settings forbid."""

        async def checked(scope: Scope, receive: Receive, send: Send) -> None:
            if scope["type"] == "http":
                scope["scheme"] = "https" if self._secure else "http"
                rules = tls()
                stream = self._secure or self._stream
                if rules and (refusal := rules.refusal(stream, scope["method"], scope["path"])):
                    response = error_response(403, *refusal, {"Connection": "close"})
                    return await response(scope, receive, send)
            return await app(scope, receive, send)

        return checked

    async def answer(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Answer a request that the `Guard` has allowed."""
        open_paths = OPEN_HERE if self._token() is None else OPEN_PATHS
        is_operators = scope["type"] == "http" and scope["path"] not in open_paths
        self._operator_requests += is_operators
        self._renew()
        try:
            await self._app(scope, receive, send)
        finally:
            self._operator_requests -= is_operators
            self._renew()

    def _renew(self) -> None:
        self._leave_unauthenticated()
        if self._operator_requests:
            self.scope.deadline = math.inf
        elif not self.scope.cancel_called:
            self.scope.deadline = own_time.current_time() + UNAUTHENTICATED_S
            for place in self._places:
                self._unauthenticated.add(place)

    def _leave_unauthenticated(self) -> None:
        for place in self._places:
            self._unauthenticated.discard(place)

    def close(self) -> None:
        """End the connection at once; cancelling is not enough, as Hypercorn shields its writes."""
        self._leave_unauthenticated()
        self.scope.cancel()
        (self._secure or self._stream.socket).close()


def _is_bug(error: Exception) -> bool:
    """Return whether our code is at fault; any client can make Hypercorn raise, or hang up."""
    cause = first_failure(error)
    if isinstance(cause, OSError | trio.BrokenResourceError | trio.ClosedResourceError):
        return False
    frames = [each for each in frames_of(cause) if each.startswith(("meshlb.", "hypercorn."))]
    return bool(frames) and frames[-1].startswith("meshlb.")


async def _report_bugs(app: ASGIApp, scope: Scope, receive: Receive, send: Send) -> None:
    """Call `app`. Hypercorn answers its exceptions with status 500, but tells nobody."""
    try:
        await app(scope, receive, send)
    except Exception as error:
        is_reported = any(each.startswith("starlette.") for each in frames_of(error))
        if _is_bug(error) and not is_reported:
            report_bug("admin API")
        raise


async def serve(
    settings: AdminSettings,
    app: ASGIApp,
    *,
    tls: "Callable[[], AdminTls | None]" = lambda: None,
    door: AdminSocket,
    token: Callable[[], str | None],
    named_tokens: Callable[[], Sequence[AdminToken]] = tuple,
    task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
) -> None:
    """Serve `app` on the caller's socket `door` until cancelled; for `token` see `Guard`."""
    config = Config()
    context = WorkerContext(None)
    config.errorlog = None
    config.include_server_header = False
    unauthenticated = Strangers(UNAUTHENTICATED_MAX)
    throttle = LogThrottle(LOG_EVERY_S)

    async def answer(stream: trio.SocketStream, connection: _AdminConnection) -> None:
        guarded = Guard(
            connection.answer,
            token=token,
            named_tokens=named_tokens,
            is_owners=partial(is_owners, stream.socket),
        )
        reporting = partial(_report_bugs, connection.behind(tls, guarded))
        wrapped = ASGIWrapper(cast("ASGIFramework", reporting))
        if (opened := await connection.open(tls())) is not None:
            # In spite of its annotation, Hypercorn takes any stream that has a socket.
            http = cast("trio.SSLStream[trio.SocketStream]", opened)
            await TCPServer(wrapped, config, context, ConnectionState({}), http)

    async def converse(stream: trio.SocketStream) -> None:
        CONNECTION.set(stream.socket)
        try:
            with (
                own_time.move_on_after(UNAUTHENTICATED_S) as scope,
                closing(_AdminConnection(stream, app, unauthenticated, token, scope)) as connection,
            ):
                await answer(stream, connection)
        except Exception as error:
            if _is_bug(error):
                report_bug("admin API", "internal error on a connection; closing it", kind="admin")
            elif throttle.due(trio.current_time(), "admin"):
                log.exception("internal error on a connection; closing it", kind="admin")

    with ExitStack() as stack:
        doors = [door]
        if settings.token_file is None and (own := open_own(settings.bind)) is not None:
            stack.callback(own.close)
            doors.append(own)
        accept = partial(accept_streams, backlog=BACKLOG_CONNECTIONS)
        contained = partial(run_once, "admin API", converse)
        async with trio.open_nursery() as nursery:
            for each in doors:
                nursery.start_soon(keep_running, "admin API", accept, each.sock, contained, nursery)
            task_status.started()
