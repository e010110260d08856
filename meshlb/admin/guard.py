"""Access rules of the admin API: a token or a privileged local user, and never another web page.

If no token is configured, the API is only for root and the node's own user, because a caller can
make the node reveal any file that the node can read. Other local users, and those who cannot be
identified, get only the paths that monitoring needs.

A browser on the operator's machine reaches loopback too, and sends requests there on behalf of any
page. So a request that another origin caused is refused, unless it follows a link to the dashboard.
Without a token, a request is also refused if its Host field is a name rather than an address, as in
DNS rebinding.
"""

import hashlib
import hmac
import ipaddress
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final, NotRequired, TypedDict

from starlette.datastructures import Headers
from starlette.responses import JSONResponse
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from meshlb.config.admin_tokens import AdminRole, AdminToken
from meshlb.text.host_port import split_port

OPEN_PATHS: Final = frozenset({"/healthz", "/readyz", "/", "/v1/invitation"})
"""Paths that need no token: the probes of a supervisor, the dashboard (which is empty until it gets
a token), and the files for a joining node (which are encrypted for that node).
"""

OPEN_TO_LOCAL_USERS: Final = OPEN_PATHS | {"/metrics"}
"""Paths that are open to every user of the machine if no token is configured."""

_TOKEN_SCOPE_KEY: Final = "meshlb.token"
"""The key in the ASGI scope under which `Guard` stores the request's token."""


def token_of(scope: Scope) -> AdminToken | None:
    """Return the token with which a request was admitted; None if it needed none."""
    return scope.get(_TOKEN_SCOPE_KEY)


class ErrorView(TypedDict):
    """Why a request has failed: a constant `code` for programs, and a `message` for people."""

    code: str
    message: str
    faults: NotRequired[list[str]]
    """All errors of a configuration."""


def error_response(
    status: int,
    code: str,
    message: str,
    headers: dict[str, str] | None = None,
    *,
    faults: tuple[str, ...] = (),
) -> JSONResponse:
    """Return an error in the format that all errors of the API have."""
    error = ErrorView(code=code, message=message)
    if faults:
        error["faults"] = list(faults)
    return JSONResponse({"error": error}, status_code=status, headers=headers)


class Guard:
    """ASGI middleware that applies the access rules; each connection has its own instance."""

    def __init__(
        self,
        app: ASGIApp,
        *,
        token: Callable[[], str | None],
        is_privileged_user: Callable[[], bool],
        named_tokens: Callable[[], Sequence[AdminToken]] = tuple,
    ) -> None:
        """Guard `app` on a new connection.

        Args:
            app: receives the requests that are allowed.
            token: returns the main admin token, or None if none is configured. It is called for
                each request, so that a new token also applies to open connections.
            is_privileged_user: returns whether root or the node's own user is at the other end.
                This decides on access if no token is configured.
            named_tokens: returns the tokens that are accepted in addition to `token`.
        """
        self._app = app
        self._current_token = token
        self._named_tokens = named_tokens
        self._is_privileged_user = is_privileged_user
        self._is_known_privileged = False
        """Whether `_is_privileged_user` has returned True, after which it is not called again."""

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Pass the request on, or refuse it."""
        if scope["type"] == "http":
            path = scope["path"]
            headers = Headers(scope=scope)
            token = None if path in OPEN_PATHS else self._matching_token(headers)
            refusal = self._refusal(scope["method"], path, headers, token)
            if refusal is not None:
                await refusal(scope, receive, send)
                return
            if token is not None:
                scope[_TOKEN_SCOPE_KEY] = token
                receive = partial(self._receive_unless_revoked, receive, headers, token)
        await self._app(scope, receive, send)

    def _matching_token(self, headers: Headers) -> AdminToken | None:
        """Return the configured token that the Authorization field presents, or None."""
        main_secret = self._current_token()
        authorization = headers.get("authorization", "")
        if main_secret is None:
            return None
        # The main token has no name, and may do everything.
        accepted = (*self._named_tokens(), AdminToken("", AdminRole.EVERYTHING, main_secret))
        return next((token for token in accepted if _presents_token(authorization, token)), None)

    async def _receive_unless_revoked(
        self, receive: Receive, headers: Headers, token: AdminToken
    ) -> Message:
        """Receive more of a request; simulate a disconnect if its token was revoked meanwhile."""
        message = await receive()
        current = self._matching_token(headers)
        is_valid = current is not None and (current.name, current.role) == (token.name, token.role)
        return message if is_valid else {"type": "http.disconnect"}

    def _refusal(
        self, method: str, path: str, headers: Headers, token: AdminToken | None
    ) -> JSONResponse | None:
        """Return the response that refuses a request; None if the request is allowed."""
        is_from_other_site = headers.get("sec-fetch-site", "none") not in ("none", "same-origin")
        if is_from_other_site and not _opens_dashboard(method, path, headers):
            return error_response(403, "cross_origin", "cross-origin requests are not allowed")
        origin = headers.get("origin")
        if origin is not None and origin.partition("://")[2] != headers.get("host"):
            return error_response(403, "cross_origin", "cross-origin requests are not allowed")

        if self._current_token() is None:
            return self._refusal_without_tokens(
                path, headers, is_change=method not in ("GET", "HEAD")
            )

        if path not in OPEN_PATHS and token is None:
            message = "a bearer token is required; pass it to commands with --token-file"
            if "authorization" in headers:
                message = (
                    "wrong token: it differs from those that the node read from admin.token_file"
                    " and admin.tokens; if a file has changed since, send the node a SIGHUP"
                )
            return error_response(401, "unauthorized", message, {"WWW-Authenticate": "Bearer"})
        return None

    def _refusal_without_tokens(
        self, path: str, headers: Headers, *, is_change: bool
    ) -> JSONResponse | None:
        """Return the refusal, if any, when no token is configured and so all clients are local."""
        # A host name could be that of an attacker's page, which has been rebound to loopback.
        if not _is_ip_or_localhost(headers.get("host", "")):
            message = (
                "without a token, the admin API must be addressed by IP address or as localhost;"
                " to use a host name, set admin.token_file"
            )
            return error_response(403, "unknown_host", message)
        if path in OPEN_TO_LOCAL_USERS:
            return None
        if is_change and "x-forwarded-for" in headers:
            # A request proxied by this node would seem to come from the node's own user.
            message = (
                "changes through a proxy are refused without a token; to show the dashboard, use"
                " `status_page`"
            )
            return error_response(403, "passed_on", message)
        self._is_known_privileged = self._is_known_privileged or self._is_privileged_user()
        if self._is_known_privileged:
            return None
        message = "only root and the node's own user may do this; use sudo, or set admin.token_file"
        return error_response(403, "other_user", message)


def _opens_dashboard(method: str, path: str, headers: Headers) -> bool:
    """Return whether a browser is loading the dashboard into a tab of its own, as for a link.

    The page is the same for everybody, and does nothing that its URL asks for. A frame has another
    `Sec-Fetch-Dest`, and scripts cannot set these fields.
    """
    return (
        method == "GET"
        and path == "/"
        and headers.get("sec-fetch-mode") == "navigate"
        and headers.get("sec-fetch-dest") == "document"
    )


def _presents_token(authorization: str, token: AdminToken) -> bool:
    """Return whether an Authorization field has `token` as its bearer token."""
    scheme, _, credentials = authorization.partition(" ")
    presented = credentials.strip().encode("latin-1")
    if token.is_digest:  # Only the SHA-256 of this token is configured.
        presented = hashlib.sha256(presented).hexdigest().encode()
    is_equal = hmac.compare_digest(presented, token.secret.encode())
    return is_equal and scheme.lower() == "bearer"


def _is_ip_or_localhost(host: str) -> bool:
    """Return whether a Host field is an IP address or `localhost`, which DNS cannot redirect."""
    name, _ = split_port(host)
    if name in ("", "localhost"):
        return True
    try:
        ipaddress.ip_address(name)
    except ValueError:
        return False
    return True
