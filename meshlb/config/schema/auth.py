"""The table `auth` of a route: an external service that authorizes each request.

It corresponds to nginx's `auth_request` and Caddy's `forward_auth`.
"""

from typing import Annotated, Final

from pydantic import Field

from meshlb.config.schema.table import LABEL, Table, if_unset
from meshlb.config.values.kinds import (
    FLAG,
    HEADER_NAME,
    PROXY_MANAGED_HEADERS,
    duration,
    host_text,
    public_text,
)
from meshlb.core.protocols.http.placeholders import LOGIN_URL_PLACEHOLDERS
from meshlb.model import PoolName

_PROXY_MANAGED_HEADERS: Final = "|".join(sorted(PROXY_MANAGED_HEADERS))

# Each kind of value below is a regular expression, and its description for errors and the manual.
# `public_text` is for values that are not secret; `host_text` also converts the host name to ASCII.
_COPIED_HEADER: Final = public_text(
    rf"(?!(?i:{_PROXY_MANAGED_HEADERS})(?:\Z|=)){HEADER_NAME}(?:={HEADER_NAME})?",
    'the name of a header that the proxy does not manage itself, such as "Remote-User", or '
    '"X-User=Remote-User" to rename it',
)
_PATH: Final = public_text(
    r"(?:/|\{target\})[!\"$-~]{0,1023}",
    "a path that begins with `/`, with or without a query, such as /verify",
)
_METHOD: Final = public_text(
    "GET|POST|PUT|PATCH|DELETE|OPTIONS", "GET, POST, PUT, PATCH, DELETE or OPTIONS"
)
_HOST_HEADER: Final = host_text(
    r"(?:[A-Za-z0-9._-]{1,253}|\[[0-9A-Fa-f:.]+\])(?::[0-9]{1,5})?",
    'a host with or without a port, such as "login.example"',
)
# An optional origin, and then a path. The path cannot begin with `//`, `/\` or `/{target}`, which a
# browser would take for the address of another host.
_SIGN_IN_URL: Final = host_text(
    r"(?:(?:https?|\{scheme\})://(?:\{host\}|[A-Za-z0-9._-]{1,253})(?::[0-9]{1,5})?)?"
    rf"/(?![/\\]|\{{target\}})(?:[!#-\[\]-z|~]|{LOGIN_URL_PLACEHOLDERS.pattern}){{0,1023}}",
    'an address, such as "/oauth2/start?rd={path}" or "https://login.example/?rd={url}"',
)


class AuthSettings(Table):
    """An authentication service, such as oauth2-proxy, Authelia or one of your own.

    For each request, the service gets a request without a body, with the client's headers
    and cookies. If it responds with 2xx, the request proceeds. Any other response, such as 401, 403
    or a redirect to a login page, is passed to the client. Cookies that the service sets reach the
    client either way. While the service is down, clients get 503 and the log says why.

    These headers describe the original request: `X-Forwarded-Method`, `-Proto`, `-Host`, `-Uri` and
    `-For`, `X-Original-URL`, `-URI` and `-Method`, and `X-Real-IP`. They contain the path as the
    backend will get it and the client's real address, whatever the client sent in them.

    Behind `trusted_proxies`, the listener's `login_host` says which host the service judges.

    The login page needs a route of its own, without `auth`. See [an
    example](common-jobs.md#a-login-in-front).
    """

    pool: Annotated[PoolName, LABEL]
    """The pool in which the service runs."""

    path: Annotated[str, _PATH]
    """The path at which the service checks logins: `/oauth2/auth` for oauth2-proxy,
    `/api/authz/forward-auth` for Authelia. It may have the placeholders of `sign_in`, as in
    `/check{target}`.

    Many services show their login page at `/`, so an HTML response to that path admits nobody. If
    only users who have logged in get that page, write `/?`."""

    method: Annotated[str, _METHOD] = "GET"
    """The method of the request to the service, which never has a body."""

    fields: tuple[Annotated[str, _COPIED_HEADER], ...] = ()
    """Headers to copy from the service's response into the request to the backend, such as
    `["Remote-User", "Remote-Groups"]`. `"X-User=Remote-User"` copies `Remote-User` as `X-User`.
    Clients [cannot send these headers](security.md#headers-that-clients-cannot-send) on any route
    to the same pool. List every header that the backend trusts."""

    host: Annotated[str, _HOST_HEADER] | None = if_unset("the host that the client asks for")
    """The `Host` header to send to the service. Set it if the service hosts several sites."""

    sign_in: Annotated[str, _SIGN_IN_URL] | None = if_unset("the client gets the 401")
    """Where to redirect a client, with 302, when the service responds with 401. Set it for a
    service that does not redirect to its login page. `{path}` stands for the requested path and
    `{url}` for the whole URL, both percent-encoded. `{scheme}`, `{host}` and `{method}` are those
    of the request, and `{target}` is its path and query as they were sent, except that they cannot
    override a parameter of this address. As a parameter's value, use `{path}` or `{url}`."""

    cookies_on_errors: Annotated[bool, FLAG] = True
    """Whether a client that the service has admitted gets its cookies even if the request then
    fails with a status of 400 or more. With `false`, such a client may miss a renewed login."""

    timeout_s: Annotated[float, duration("100ms", "5m")] = Field(default=10.0, alias="timeout")
    """How long to wait for the service's response. After that the client gets 503."""

    @property
    def copied_headers(self) -> tuple[tuple[str, str], ...]:
        """The `fields` as pairs: (name sent to the backend, name in the service's response)."""
        partitioned = (field.partition("=") for field in self.fields)
        return tuple([(name, source_name or name) for name, _, source_name in partitioned])
