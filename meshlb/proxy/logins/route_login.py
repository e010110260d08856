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

Proof = tuple[str | bytes | None, ...]
"""Evidence of a login for later rechecks, also in another process: `("alice", password_hash)`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LoginDecision:
    """The decision of a login on a request.

    Attributes:
        status: the status with which this node responds; 0: the request is admitted.
        error: why the client is refused, if that should be logged.
        location: where the client is redirected.
        user: the user's name; empty if it is not known.
        request_lines: additional field lines for the backend, each with its CRLF.
        response_lines: additional field lines for the client's response, whatever its source.
        adds_to_errors: whether errors get these lines too.
    """

    status: int = 0
    error: DownstreamError | UpstreamError | None = None
    location: bytes = b""
    user: str = ANONYMOUS
    request_lines: bytes = b""
    response_lines: bytes = b""
    adds_to_errors: bool = True


@dataclass(frozen=True, slots=True, kw_only=True)
class LoginRequest:
    """A request that a login has to decide on.

    Attributes:
        client: the client's own address.
        host: the host that the client has requested, perhaps at a proxy in front.
        lines: describe the client to a backend, each with its CRLF.
        variables: the values that header fields may refer to.
        fd, address_pair: describe the client's connection; see `ClientConnection`.
        table_now: returns the table time, which passes while a service is asked.
        scheduler: gives expensive work its turns.
        asker: gets the response of a login service that does not admit the request.
        hand_over: gives `asker` the login service's connection and pool, to forward its response.
        traced: returns a head with the request's `traceparent`, if the route is traced.
    """

    request: RequestHead
    client: bytes
    host: bytes
    lines: bytes
    secure: bool
    variables: RequestVariables
    fd: int
    address_pair: AddressPair | None
    table_now: Callable[[], float]
    scheduler: Scheduler
    asker: ResponseReceiver
    hand_over: Callable[[Upstream, Pool], None]
    traced: Callable[[bytes], bytes]


class RouteLogin(Protocol):
    """The login of one route.

    Attributes:
        key: equal for logins that admit the same requests.
        judges_paths: the login may admit a client at one path and not at another.
    """

    @property
    def key(self) -> object:
        """The identity of the login; see the class."""

    @property
    def judges_paths(self) -> bool:
        """Whether the path matters; see the class."""

    def withholds(self, name: bytes) -> bool:
        """Return whether only the login, and never a client, may send a backend the field `name`.

        Fields that the settings of routes edit are not the login's concern.
        """

    def adopt(self, earlier: "RouteLogin | None") -> bool:
        """Take over a request that `earlier` admitted before a reload; False: decide again."""

    def recall(self, request: RequestHead) -> LoginDecision | None:
        """Return the decision if the client is known, or None if `decide` has to find out."""

    async def decide(self, question: LoginRequest) -> LoginDecision | None:
        """Decide on a request, however long that takes; None: the client has been answered."""

    def proof_of(self, user: str) -> Proof:
        """Return the proof that a client was admitted as `user`, for `accept`."""

    def accept(self, proof: Proof, request: RequestHead) -> bool | PasswordCheck:
        """Return whether a client with `proof` may go on, or the `PasswordCheck` that will tell.

        The proof may come from the login that the route had before a reload, or be empty.
        """


class PasswordLogin:
    """Requires the name and the password of a user."""

    judges_paths = False

    def __init__(self, users: Users, *, file: Path, realm: str) -> None:
        """Admit `users`. Browsers send the same password to all pages with the same `realm`."""
        self.key = file
        self._users = users
        self._challenge = f'WWW-Authenticate: Basic realm="{realm}", charset="UTF-8"\r\n'.encode()

    def withholds(self, name: bytes) -> bool:
        """Return False: no field comes from this login; see `RouteLogin`."""
        return False

    def adopt(self, earlier: RouteLogin | None) -> bool:
        """Return False, because a password can be checked again, and may have changed."""
        return False

    def recall(self, request: RequestHead) -> LoginDecision | None:
        """Return the decision for a user whose password has been checked; see `RouteLogin`."""
        credentials = request.field(b"authorization")
        user = self._users.recall(credentials)
        return None if user is None else self._rule(user, has_tried=bool(credentials))

    def proof_of(self, user: str) -> Proof:
        """Return the proof of a login as `user`; see `RouteLogin`."""
        return self._users.proof_of(user)

    def accept(self, proof: Proof, request: RequestHead) -> bool | PasswordCheck:
        """Return whether the password of `request` is still valid; see `RouteLogin`."""
        return self._users.accept(proof, request.field(b"authorization"))

    async def decide(self, question: LoginRequest) -> LoginDecision:
        """Check the password, and decide; see `RouteLogin`."""
        credentials = question.request.field(b"authorization") or b""
        try:
            user = await self._users.check(credentials, question.scheduler)
        except UpstreamError as error:
            return LoginDecision(status=error.status, error=error)
        return self._rule(user, has_tried=True)

    def _rule(self, user: str, *, has_tried: bool) -> LoginDecision:
        if user != ANONYMOUS:
            return LoginDecision(user=user)
        error = DownstreamError(401, "wrong user name or password for a route")
        return LoginDecision(
            status=401, error=error if has_tried else None, response_lines=self._challenge
        )
