"""The tables that say what each client of a forward proxy may do: `access` and `request_limit`."""

from typing import Annotated, Final, Literal

from pydantic import Field

from meshlb.config.schema.route import REQUESTS_MAX
from meshlb.config.schema.table import Table, if_unset
from meshlb.config.values.kinds import (
    DESTINATION,
    FLAG,
    NetworkList,
    duration,
    expression,
    public_text,
    whole_number,
)
from meshlb.core.access.destinations import AllowedDestination
from meshlb.core.expressions import expression_of

# Each kind of value below is a regular expression, and its description for errors and the manual.
_USER: Final = public_text(r"[^:\x00-\x1f\x7f]{1,255}", "a name from `users_file`, or `*`")
_METHOD: Final = public_text(r"[A-Z][A-Z_-]{0,31}", "a method in upper case, such as CONNECT")


class AccessConditions(Table):
    """The conditions that a rule shares with its `unless` and `also`."""

    from_: NetworkList = Field(default=(), alias="from")
    """Match only clients from these networks and addresses."""

    not_from: NetworkList = ()
    """Do not match clients from these networks and addresses."""

    users: tuple[Annotated[str, _USER], ...] = ()
    """Match only these users of `users_file`. `"*"` is any client that has logged in."""

    method: tuple[Annotated[str, _METHOD], ...] = ()
    """Match only requests with one of these methods."""

    host_regex: tuple[Annotated[str, expression(expression_of, r"^ads\d*\.")], ...] = ()
    """Match only if one of these expressions is found in the host, which is in lower case."""

    path_regex: tuple[Annotated[str, expression(expression_of, r"\.deb$")], ...] = ()
    """Match only if one of these is found in the percent-decoded path with its query. Dot segments
    are not resolved. CONNECT has no path, and never matches."""

    url_regex: tuple[Annotated[str, expression(expression_of, r"^http://deb\.")], ...] = ()
    """Like `path_regex`, for the whole URL. For CONNECT, the URL is `host:port`."""


class AccessUnlessSettings(AccessConditions):
    """Conditions for `unless` or `also`; a request matches the table if it meets all of them."""

    to: tuple[Annotated[AllowedDestination, DESTINATION], ...] = ()
    """Match only these destinations, written and matched like `deny`."""


class AccessSettings(AccessConditions):
    """A rule that allows or denies destinations for some clients of a forward proxy.

    The first rule that matches both the client and its destination decides. If none does, the
    listener's `allow` decides. See [the examples](forward-proxy.md#lists-for-users-and-networks).
    """

    allow: tuple[Annotated[AllowedDestination, DESTINATION], ...] = ()
    """The destinations that these clients may reach, as in the listener's `allow`. A rule needs
    either `allow` or `deny`."""

    deny: tuple[Annotated[AllowedDestination, DESTINATION], ...] = ()
    """The destinations that these clients may not reach. An address or a network also matches every
    name that resolves to it. A name does not match a request for its address.

    So a network costs each request a DNS look-up, and while these fail, requests get 502 or 504
    even with a parent: without name servers, deny only names. A name that only a parent can resolve
    is in no network, and a reload that denies a network closes no tunnel to a name through a
    parent.
    """

    unless: tuple[AccessUnlessSettings, ...] = ()
    """Exceptions: requests that this rule does not match."""

    also: tuple[AccessUnlessSettings, ...] = ()
    """Further conditions; a request has to meet all of them."""

    private: Annotated[bool, FLAG] = False
    """Let the names and the `*` in `allow` also resolve to private networks: 10.0.0.0/8,
    172.16.0.0/12, 192.168.0.0/16, 100.64.0.0/10 and fc00::/7. Loopback and link-local addresses
    always have to be listed, and so do the well-known metadata services of clouds."""

    anonymous: Annotated[bool, FLAG] = False
    """Apply `allow` also to clients that have not logged in, although there is a `users_file`."""


class RequestLimitSettings(Table):
    """A rate limit on each client's requests to a forward proxy. A CONNECT is one request.

    Requests over the limit get 429 with `Retry-After`. The limit applies to the whole cluster, like
    [that of a route](#listenerrouteslimit).
    """

    requests: Annotated[int, whole_number(1, REQUESTS_MAX)]
    """How many requests a client may send in each period `per`, on average."""

    per_s: Annotated[float, duration("1s", "1d")] = Field(default=1.0, alias="per")
    """The period to which `requests` refers."""

    burst: Annotated[int, whole_number(1, REQUESTS_MAX)] | None = if_unset("the same as `requests`")
    """How many requests a client may send at once after a pause."""

    by: Literal["client", "user"] = "client"
    """What identifies a client. `"client"` is its address, or its IPv6 /64; this is checked before
    the password, so it slows down guessing. `"user"` is its name, or its address if it needs no
    login; refused requests are then not counted."""
