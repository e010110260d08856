"""The server of the admin API: Hypercorn, as a task in the node's nursery.

Anybody who reaches the port could use up the node's file descriptors. So a connection is treated as
unauthenticated, except while it has an operator's request in progress: one that has passed the
access check, for a path that is not open to all. Unauthenticated connections are limited in number
and in duration.
"""

import math
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing, suppress
from functools import partial
from typing import Final, cast

import structlog
import trio
from hypercorn.app_wrappers import ASGIWrapper
from hypercorn.config import Config
from hypercorn.events import Closed
from hypercorn.trio.tcp_server import TCPServer
from hypercorn.trio.worker_context import WorkerContext
from hypercorn.typing import ASGIFramework, ConnectionState
from hypercorn.utils import ClientDisconnectedError
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from meshlb.admin.callers import CONNECTION
from meshlb.admin.guard import OPEN_PATHS, OPEN_TO_LOCAL_USERS, Guard, error_response
from meshlb.config import AdminSettings
from meshlb.config.admin_tokens import AdminToken
from meshlb.logs.bugs import first_failure, frames_of, report_bug
from meshlb.logs.throttle import LogThrottle
from meshlb.net import own_time
from meshlb.net.admin_port.listening import BACKLOG_CONNECTIONS, AdminSocket, open_local_socket
from meshlb.net.admin_port.local_users import is_root_or_own_user
from meshlb.net.containment import keep_running, run_once
from meshlb.net.sockets.accepting import accept_streams
from meshlb.net.sockets.strangers import Strangers
lazy from meshlb.net.admin_port.tls import AdminTls, TlsStream

UNAUTHENTICATED_MAX: Final = 512
"""The most connections without an operator's request in progress; a further one evicts the one that
has been quiet for the longest time. A script may ask for hundreds of backends at once.
"""

UNAUTHENTICATED_TIMEOUT_S: Final = 10.0
"""How long an unauthenticated connection stays open after its last allowed request.

Hypercorn's own time-out misses some connections, such as those with only an HTTP/2 preface.
"""

LOG_EVERY_S: Final = 60.0
"""The time between two log lines about failed connections, which anybody can cause."""

log = structlog.get_logger()


class _AdminConnection:
    """A connection that is treated as unauthenticated, except during an operator's request.

    Attributes:
        cancel_scope: cancelled when the connection has to end.
    """

    def __init__(
        self,
        stream: trio.SocketStream,
        app: ASGIApp,
        unauthenticated: Strangers,
        token: Callable[[], str | None],
        cancel_scope: own_time.Timeout,
    ) -> None:
        self._stream = stream
        self._app = app
        self._token = token
        """Returns the main admin token, or None if none is configured."""
        self._unauthenticated = unauthenticated
        """The port's unauthenticated connections, each as a callback that closes it on eviction."""
        self._operator_requests = 0
        """The number of operators' requests that are in progress on this connection."""
        self._close_callbacks: list[Callable[[], None]] = [self.close]
        """The connection's entries in `_unauthenticated`: one per descriptor, so two with TLS."""
        self._tls_stream: TlsStream | None = None
        self.cancel_scope = cancel_scope
        self._update_limits()

    async def handshake(self, tls: AdminTls | None) -> TlsStream | trio.SocketStream | None:
        """Do the TLS handshake, if any, and return the stream for HTTP; None if it has failed."""
        if tls is not None:
            # Entries are keyed by their callbacks, so `partial` makes a second, distinct one.
            self._close_callbacks.append(partial(self.close))
            self._update_limits()
            try:
                self._tls_stream = await tls.accept(self._stream.socket)
            except OSError, trio.ClosedResourceError:
                return None
        return self._tls_stream or self._stream

    def with_tls_rules(self, current_tls: Callable[[], AdminTls | None], app: ASGIApp) -> ASGIApp:
        """Wrap `app` so that it refuses requests that the current TLS settings forbid."""

        async def checked_app(scope: Scope, receive: Receive, send: Send) -> None:
            if scope["type"] == "http":
                scope["scheme"] = "https" if self._tls_stream else "http"
                tls_rules = current_tls()
                stream = self._tls_stream or self._stream
                if tls_rules and (
                    refusal := tls_rules.refusal(stream, scope["method"], scope["path"])
                ):
                    response = error_response(403, *refusal, {"Connection": "close"})
                    return await response(scope, receive, send)
            return await app(scope, receive, send)

        return checked_app

    async def handle_request(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Answer a request that the `Guard` has allowed."""
        open_paths = OPEN_TO_LOCAL_USERS if self._token() is None else OPEN_PATHS
        is_operator_request = scope["type"] == "http" and scope["path"] not in open_paths
        if is_operator_request:
            self._operator_requests += 1
        self._update_limits()
        try:
            await self._app(scope, receive, send)
        finally:
            if is_operator_request:
                self._operator_requests -= 1
            self._update_limits()

    def _update_limits(self) -> None:
        """Lift the limits while an operator's request is in progress; otherwise restart them.

        A restart gives the connection a new time-out, and makes it the last to be evicted.
        """
        self._leave_unauthenticated()
        if self._operator_requests:
            self.cancel_scope.deadline = math.inf
        elif not self.cancel_scope.cancel_called:
            self.cancel_scope.deadline = own_time.current_time() + UNAUTHENTICATED_TIMEOUT_S
            for close_callback in self._close_callbacks:
                self._unauthenticated.add(close_callback)

    def _leave_unauthenticated(self) -> None:
        for close_callback in self._close_callbacks:
            self._unauthenticated.discard(close_callback)

    def close(self) -> None:
        """End the connection at once; cancelling is not enough, as Hypercorn shields its writes."""
        self._leave_unauthenticated()
        self.cancel_scope.cancel()
        (self._tls_stream or self._stream.socket).close()


def _is_bug(error: Exception) -> bool:
    """Return whether `error` is a bug of meshlb.

    Any client can hang up, or make Hypercorn raise. So an error is ours if it is no I/O error, and
    if it comes from a frame of meshlb rather than from one of Hypercorn.
    """
    cause = first_failure(error)
    if isinstance(cause, OSError | trio.BrokenResourceError | trio.ClosedResourceError):
        return False
    frames = [frame for frame in frames_of(cause) if frame.startswith(("meshlb.", "hypercorn."))]
    return bool(frames) and frames[-1].startswith("meshlb.")


async def _report_bugs(app: ASGIApp, scope: Scope, receive: Receive, send: Send) -> None:
    """Call `app`, and report its bugs; Hypercorn would answer with 500, but log nothing."""

    async def send_unless_gone(message: Message) -> None:
        # A client may hang up at any time. Its request must still end as usual, and be logged.
        # The stream is busy while Hypercorn closes it for that reason.
        with suppress(ClientDisconnectedError, trio.BusyResourceError):
            await send(message)

    try:
        await app(scope, receive, send_unless_gone)
    except Exception as error:
        # If it has passed through Starlette, the API's exception handler has reported it.
        is_reported = any(frame.startswith("starlette.") for frame in frames_of(error))
        if _is_bug(error) and not is_reported:
            report_bug("admin API")
        raise


class _HttpServer(TCPServer):
    """Serves one connection, and takes the end of the client's input for a disconnect.

    Hypercorn takes it for a half-close, and would go on with a search that nobody waits for.
    """

    async def _read_data(self) -> None:
        await super()._read_data()
        await self.protocol.handle(Closed())


async def serve(
    settings: AdminSettings,
    app: ASGIApp,
    *,
    tls: Callable[[], AdminTls | None] = lambda: None,
    door: AdminSocket,
    token: Callable[[], str | None],
    named_tokens: Callable[[], Sequence[AdminToken]] = tuple,
    task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
) -> None:
    """Serve `app` on the listening socket `door` until cancelled; the caller closes that socket.

    `tls` returns the current TLS settings, or None for plain HTTP. `token` returns the main admin
    token, or None if none is configured, and `named_tokens` returns further ones.
    """
    config = Config()
    context = WorkerContext(None)
    config.errorlog = None
    config.include_server_header = False
    unauthenticated = Strangers(UNAUTHENTICATED_MAX)
    throttle = LogThrottle(LOG_EVERY_S)

    async def run_hypercorn(stream: trio.SocketStream, connection: _AdminConnection) -> None:
        # A request passes through these layers: bug reports, TLS rules, `Guard`, and `app`.
        guarded_app = Guard(
            connection.handle_request,
            token=token,
            named_tokens=named_tokens,
            is_privileged_user=partial(is_root_or_own_user, stream.socket),
        )
        reporting_app = partial(_report_bugs, connection.with_tls_rules(tls, guarded_app))
        hypercorn_app = ASGIWrapper(cast("ASGIFramework", reporting_app))
        if (opened_stream := await connection.handshake(tls())) is not None:
            # In spite of its annotation, Hypercorn takes any stream that has a socket.
            http_stream = cast("trio.SSLStream[trio.SocketStream]", opened_stream)
            await _HttpServer(hypercorn_app, config, context, ConnectionState({}), http_stream)

    async def serve_connection(stream: trio.SocketStream) -> None:
        CONNECTION.set(stream.socket)
        try:
            with (
                # Unlike trio's, this time-out does not count the time in which this process was
                # stalled.
                own_time.move_on_after(UNAUTHENTICATED_TIMEOUT_S) as timeout,
                closing(
                    _AdminConnection(stream, app, unauthenticated, token, timeout)
                ) as connection,
            ):
                await run_hypercorn(stream, connection)
        except Exception as error:
            if _is_bug(error):
                report_bug("admin API", "internal error on a connection; closing it", kind="admin")
            elif throttle.due(trio.current_time(), "admin"):
                log.exception("internal error on a connection; closing it", kind="admin")

    with ExitStack() as stack:
        listeners = [door]
        # With the default address and no token, local commands also get a Unix socket.
        if (
            settings.token_file is None
            and (unix_listener := open_local_socket(settings.bind)) is not None
        ):
            stack.callback(unix_listener.close)
            listeners.append(unix_listener)
        accept = partial(accept_streams, backlog=BACKLOG_CONNECTIONS)
        handler = partial(run_once, "admin API", serve_connection)  # A bug ends one connection.
        async with trio.open_nursery() as nursery:
            for listener in listeners:
                nursery.start_soon(
                    keep_running, "admin API", accept, listener.sock, handler, nursery
                )
            task_status.started()
