"""Defines the login that a route may require, and what it decides on a request.

`RouteLogin` is the interface; `PasswordLogin` implements Basic authentication (RFC 7617), and
`login_service` forward authentication. The filter `Login` applies their `LoginDecision`.
"""

from collections.abc import Callable
from pathlib import Path
from typing import Protocol

from meshlb.core.protocols.http.placeholders import RequestVariables
from meshlb.core.protocols.http.request import RequestHead
from meshlb.core.protocols.proxy_protocol import AddressPair
from meshlb.errors import DownstreamError, UpstreamError
from meshlb.net.scheduler import Scheduler
from meshlb.proxy.logins.password_check import ANONYMOUS, PasswordCheck, Users
from meshlb.records import dataclass
from meshlb.upstream.connections.http1 import ResponseReceiver, Upstream
from meshlb.upstream.pool import Pool

LoginProof = tuple[str | bytes | None, ...]
"""Evidence that a client has logged in, such as `("alice", password_hash)`.

It allows a later recheck of the client, also in another process.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class LoginDecision:
    """The decision of a login on a request.

    Attributes:
        status: the status with which this node responds; 0: the request is admitted.
        error: why the client is refused, if that should be logged.
        location: where the client is redirected.
        user: the user's name; empty if it is not known.
        request_lines: additional field lines for the backend, each with its CRLF.
        service_fields: the `hyphenated` names in the service's response; the backend does not get
            the client's fields of these names.
        response_lines: additional field lines for the client's response, whatever its source.
        adds_to_errors: whether error responses get `response_lines` too.
    """

    status: int = 0
    error: DownstreamError | UpstreamError | None = None
    location: bytes = b""
    user: str = ANONYMOUS
    request_lines: bytes = b""
    service_fields: frozenset[bytes] = frozenset()
    response_lines: bytes = b""
    adds_to_errors: bool = True


@dataclass(frozen=True, slots=True, kw_only=True)
class LoginRequest:
    """A request that a login has to decide on.

    Attributes:
        client: the client's own address.
        host: the host that a login service is to judge.
        forwarding_lines: `X-Forwarded-For` and the other header lines that describe the client,
            with CRLFs.
        secure: whether the client uses TLS.
        variables: the values of the placeholders in header rules.
        fd: the descriptor of the client's socket.
        address_pair: the source and destination in the client's PROXY header, if any.
        table_now: reads the clock of the stick table, which maps sessions to their backends; a
            function, since time passes during the login.
        scheduler: runs expensive work, such as password hashing, in steps on the event loop.
        client_exchange: forwards to the client the response of a login service that refuses the
            request.
        hand_over: gives `client_exchange` the login service's connection and pool, to forward its
            response.
        add_traceparent: adds the request's `traceparent` to a head, if the route is traced.
    """

    request: RequestHead
    client: bytes
    host: bytes
    forwarding_lines: bytes
    secure: bool
    variables: RequestVariables
    fd: int
    address_pair: AddressPair | None
    table_now: Callable[[], float]
    scheduler: Scheduler
    client_exchange: ResponseReceiver
    hand_over: Callable[[Upstream, Pool], None]
    add_traceparent: Callable[[bytes], bytes]


class RouteLogin(Protocol):
    """The login of one route: a `PasswordLogin` or a `ServiceLogin`."""

    @property
    def key(self) -> object:
        """A value that is equal for logins which admit the same requests."""

    @property
    def checks_paths(self) -> bool:
        """Whether the login may admit a client at one path and refuse it at another."""

    def adopt(self, previous: RouteLogin | None) -> bool:
        """Take over a request that the login `previous` has admitted before a reload.

        Return True if that decision still holds, or False if this login has to decide again.
        """

    def cached_decision(self, request: RequestHead) -> LoginDecision | None:
        """Return the decision if it needs no waiting, or None if `decide` has to find out."""

    async def decide(self, login_request: LoginRequest) -> LoginDecision | None:
        """Decide on a request. Return None if the client has already been sent a response."""

    def proof_of(self, user: str) -> LoginProof:
        """Return the proof that a client was admitted as `user`, for `recheck`."""

    def recheck(self, proof: LoginProof, request: RequestHead) -> bool | PasswordCheck:
        """Return whether a client that was admitted with `proof` may stay, as after a reload.

        If that is not known yet, return the `PasswordCheck` that will decide it. The proof may come
        from the login that the route had before the reload, or be empty.
        """


class PasswordLogin:
    """Requires the name and the password of a user."""

    checks_paths = False
    """A password is valid at every path of the route."""

    def __init__(self, users: Users, *, file: Path, realm: str) -> None:
        """Admit `users`. Browsers send the same password to all pages with the same `realm`."""
        self.key = file
        self._users = users
        self._challenge = f'WWW-Authenticate: Basic realm="{realm}", charset="UTF-8"\r\n'.encode()

    def adopt(self, previous: RouteLogin | None) -> bool:
        """Return False, because a password can be checked again, and may have changed."""
        return False

    def cached_decision(self, request: RequestHead) -> LoginDecision | None:
        """Return the decision, or None if the password has yet to be checked."""
        credentials = request.field(b"authorization")
        user = self._users.cached_user(credentials)
        return None if user is None else self._decision_for(user, has_credentials=bool(credentials))

    def proof_of(self, user: str) -> LoginProof:
        """Return the proof of a login as `user`; see `RouteLogin`."""
        return self._users.proof_of(user)

    def recheck(self, proof: LoginProof, request: RequestHead) -> bool | PasswordCheck:
        """Return whether the password of `request` is still valid; see `RouteLogin`."""
        return self._users.recheck(proof, request.field(b"authorization"))

    async def decide(self, login_request: LoginRequest) -> LoginDecision:
        """Check the password, and decide; see `RouteLogin`."""
        credentials = login_request.request.field(b"authorization") or b""
        try:
            user = await self._users.check(credentials, login_request.scheduler)
        except UpstreamError as error:
            return LoginDecision(status=error.status, error=error)
        return self._decision_for(user, has_credentials=True)

    def _decision_for(self, user: str, *, has_credentials: bool) -> LoginDecision:
        """Admit `user`, or respond with a 401 challenge if that is `ANONYMOUS`.

        The refusal is logged as an error only if the client has sent credentials.
        """
        if user != ANONYMOUS:
            return LoginDecision(user=user)
        error = DownstreamError(401, "wrong user name or password for a route")
        return LoginDecision(
            status=401, error=error if has_credentials else None, response_lines=self._challenge
        )
