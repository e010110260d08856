"""The tables `[[listener.routes]]`: how requests are handled, by host and path.

Each option of a route is a condition (which requests match), a filter (which checks or changes
them) or an action (who responds); see `declarations`.
"""

from collections.abc import Iterator
from pathlib import Path
from typing import Annotated, Any, Final, Literal

from pydantic import Field

from meshlb.config.schema.auth import AuthSettings
from meshlb.config.schema.cors import CorsSettings
from meshlb.config.schema.declarations import (
    DeclaredTable,
    Role,
    action,
    condition,
    filter_,
    keys_with_role,
)
from meshlb.config.schema.table import LABEL, Table, if_unset
from meshlb.config.values.error_pages import ERROR_PAGES, NO_PAGES
from meshlb.config.values.kinds import (
    ATTACHED_FILE,
    CERTIFICATE_EXPRESSIONS,
    CERTIFICATE_VALUES,
    FILE_PATH,
    FLAG,
    HEADER_EXPRESSIONS,
    HEADER_NAME,
    HEADER_VALUES,
    NAMED_EXPRESSIONS,
    NAMED_VALUES,
    HeaderFields,
    NetworkList,
    duration,
    expression,
    flag,
    header_values,
    host_text,
    one_of,
    public_text,
    size,
    text,
    whole_number,
)
from meshlb.config.values.pool_weights import POOL_WEIGHTS, PoolWeights
from meshlb.config.values.status_fields import NO_FIELDS, StatusFields, by_status
from meshlb.core.expressions import host_expression_of, path_expression_of
from meshlb.core.protocols.http.error_pages import ErrorPages
from meshlb.model import PoolName

# Most kinds of value below are a regular expression, and its description for errors and the manual.
# `public_text` is for values that are not secret, unlike `text`; `host_text` also converts the host
# name to ASCII. `expression` is for options whose value is itself a regular expression, and takes
# an example.
_HOST: Final = host_text(
    r"(?=.{1,253}\Z)(?:[A-Za-z0-9_*-]+(?:\.[A-Za-z0-9_*-]+)*|\[[0-9A-Fa-f:.]+\])",
    'a host name without a port, such as "shop.example", "*.shop.example" or "shop-*"',
)
_PATH: Final = public_text(
    r"/[!\"$-<=@-~]{0,1023}",
    "a path that begins with `/`, without spaces, `?` and `#`; percent-encode non-ASCII "
    "characters, as in /caf%C3%A9",
)
_PATH_PATTERN: Final = public_text(
    r"(?:/|\*(?=[^*]))[!\"$-<=@-~]{0,1023}",
    "a path that begins with `/` or `*`, without spaces, `?` and `#`; percent-encode non-ASCII "
    "characters, as in /caf%C3%A9",
)
_HOST_REGEX: Final = expression(host_expression_of, r"^shop-\d+\.example$")
_PATH_REGEX: Final = expression(path_expression_of, r"^/api/v\d+/(.*)")
# An optional scheme and host, and then an optional path; the text cannot be empty. The path cannot
# begin with `//` or `/\`, which a browser would take for the address of another host.
_REDIRECT: Final = host_text(
    r"(?=.)(?:https?://(?:(?:[A-Za-z0-9-]{1,63}\.)?\{host\}|[A-Za-z0-9._-]{1,253}|\[[0-9A-Fa-f:.]+\])(?::[0-9]{1,5})?)?"
    r"(?:/(?![/\\])(?:[!#-\[\]-z|~]|\{[1-9]\}){0,1023}(?:\{query\})?)?",
    'a scheme and a host, such as "https://shop.example", or "https://{host}" for the same host; '
    'or a whole address, such as "https://shop.example/new", or "/new" for the same site',
)
_REWRITE: Final = public_text(
    r"(?:/|\{[1-9]\})(?:[!\"$-z|~]|\{[1-9]\}){0,1023}",
    "a path that begins with `/`, in which `{1}` stands for the first `*` of `path`, or the first "
    "group of `path_regex`",
)
REFUSALS: Final = (400, 403, 404, 410, 421, 429, 451, 500, 501, 502, 503, 504)
"""The error statuses that `refuse` allows.

They need no extra header, and are not about the connection or the framing of the message.
"""

_METHOD: Final = public_text(r"[A-Z][A-Z_-]{0,31}", "a method in upper case, such as POST")
_ANSWER_BODY: Final = text(r"(?s:.{0,65536})", "at most 65,536 characters")
_MEDIA_TYPE: Final = public_text(
    r"[A-Za-z0-9!#$&^_.+-]{1,127}/[A-Za-z0-9!#$&^_.+-]{1,127}",
    'a media type, such as "text/html" or "application/json"',
)
_RELATIVE_FILE: Final = public_text(
    r"(?!/)[^\0?#\\]{1,1024}", 'a file within the folder, such as "index.html"'
)
_FILE_EXTENSION: Final = public_text(
    r"\.[A-Za-z0-9]{1,15}", 'a file name extension, such as ".html"'
)
_REALM: Final = public_text(
    r"[ !#-\[\]-~]{1,200}", "printable ASCII without quotes and backslashes"
)
_HEADER_NAME: Final = public_text(HEADER_NAME, "the name of a header")
_HEADER_TABLE: Final = header_values()

OWN_PLACES: Final = "own"
"""The value of `map_locations` that rewrites only the backend's own address."""

METRICS_PAGE: Final = "metrics"
"""The value of `status_page` that serves the metrics."""

NO_HEADERS: Final = HeaderFields()

POOL_SPLIT_OR_FILES: Final = ("pool", "split", "files")
"""The actions that pass a request on to a backend or to the file server."""


class HeaderSettings(Table):
    """Changes to the headers of requests and responses.

    A listener's changes apply to all of its routes, and a route's changes are applied on top.
    """

    set_request: Annotated[HeaderFields, header_values(allows_certificate=True)] = NO_HEADERS
    """Headers to set in requests to backends. They replace the client's headers of the same name,
    and those that applications may confuse with it: `X-User` also replaces `X_User` and `X.User`.

    In a value, `{client}` is the client's address and `{host}` the requested host. `{request_id}`
    is the `X-Request-ID` from a trusted proxy, or else a new ID. `{user}` is the user who logged in
    through the route's `users_file`.

    These describe [the client's certificate](tls.md#client-certificates), or that of a proxy in
    front. `{cert_verify}` is `SUCCESS` or `NONE`; headers with the others are not sent without a
    certificate. All routes to the same pool remove such a header from what clients send.

    `{cert_subject}` and `{cert_issuer}` are names by RFC 4514 (`CN=ann,O=Shop`), and
    `{cert_common_name}` is the last `CN`. In these, a byte that is not printable ASCII becomes a
    backslash and two hexadecimal digits. `{cert_names}` has the percent-encoded alternative names
    (`DNS:a.example,URI:spiffe://shop/a`). `{cert_serial}` is hexadecimal in upper case,
    `{cert_fingerprint}` (SHA-256) and `{cert_sha1}` in lower case. `{cert_pem}` is percent-encoded
    PEM. `{cert_base64}` between two colons is the `Client-Cert` of RFC 9440.
    """

    add_request: Annotated[HeaderFields, _HEADER_TABLE] = NO_HEADERS
    """Headers to add to requests. The client's headers of the same name are kept."""

    default_request: Annotated[HeaderFields, _HEADER_TABLE] = NO_HEADERS
    """Headers to add to a request only if the client has sent none of that name."""

    remove_request: tuple[Annotated[str, _HEADER_NAME], ...] = ()
    """Headers to remove from requests. A `-` in a name also matches `_` and other punctuation,
    because many applications do not tell them apart. Any other punctuation matches only itself."""

    set_response: Annotated[HeaderFields, _HEADER_TABLE] = NO_HEADERS
    """Headers to set in responses, such as `{ "Strict-Transport-Security" = "max-age=31536000" }`.
    They replace the backend's headers of the same name.

    The node's own redirects and errors get them too, except for headers that describe content, such
    as `Content-Type`. Headers that allow caching are not set on the node's own errors, such as the
    404 for a missing file, nor on redirects to a login. They are set on a backend's errors; to
    avoid that, put them in `set_on_status` for `2xx`.
    """

    add_response: Annotated[HeaderFields, _HEADER_TABLE] = NO_HEADERS
    """Headers to add to responses, such as `{ "Vary" = "Origin" }`. The backend's headers of the
    same name are kept."""

    default_response: Annotated[HeaderFields, _HEADER_TABLE] = NO_HEADERS
    """Headers to add to a response only if the backend has sent none of that name, such as `{
    "X-Frame-Options" = "DENY" }`."""

    set_on_status: Annotated[StatusFields, by_status(_HEADER_TABLE)] = NO_FIELDS
    """Like `set_response`, but only for certain statuses: `{ "4xx 5xx" = { "Cache-Control" =
    "no-store" } }`. It takes precedence over `set_response`, and also applies to the node's own
    errors."""

    add_on_status: Annotated[StatusFields, by_status(_HEADER_TABLE)] = NO_FIELDS
    """Like `add_response`, but only for certain statuses."""

    remove_response: tuple[Annotated[str, _HEADER_NAME], ...] = ()
    """Headers to remove from the backend's responses, such as `["Server", "X-Powered-By"]`."""


class SplitHeaderSettings(HeaderSettings):
    """The changes of a Gateway API rule whose backends have filters. No file can ask for these."""

    by_pool: tuple[tuple[PoolName, HeaderSettings], ...] = ()
    """The changes that apply instead, once the split has chosen one of these pools."""

    # True if the request headers depend on the chosen pool. The C fast path cannot handle that,
    # because its compiled route (the plan) completes those headers before it chooses the pool.
    request_by_pool: bool = filter_(default=False, in_python=True)
    """Whether they differ for requests, which a plan completes before it chooses the pool."""


ANSWER_STATUSES: Final = (200, 201, 202, 204, *REFUSALS)
"""The statuses that `answer` allows; redirects have the option `redirect`."""


class AnswerSettings(Table):
    """A fixed response from the node: `answer = { text = "ok" }` or `answer = { status = 204 }`."""

    status: Annotated[int, one_of(*ANSWER_STATUSES)] = 200
    """The status of the response. An error status blocks the path in the same way as `refuse`."""

    text: Annotated[str, _ANSWER_BODY] | None = if_unset("the status as text")
    """The body of the response, sent as UTF-8."""

    type_: Annotated[str, _MEDIA_TYPE] = Field(default="text/plain", alias="type")
    """The media type of the body, such as `"application/json"`."""


RETRIES_MAX: Final = 5
"""The highest `retries`; each retry sends the whole load again to a pool that is failing."""

REQUESTS_MAX: Final = 1_000_000
"""The highest rate limit; it is more than a node can serve in a second."""


class LimitSettings(Table):
    """A rate limit on each client's requests: `limit = { requests = 50, burst = 20 }`.

    Requests over the limit get 429 with `Retry-After`. The limit applies to the whole cluster, not
    to each node; [the guarantees](guarantees.md#limits) say how exact it is.
    """

    requests: Annotated[int, whole_number(1, REQUESTS_MAX)]
    """How many requests a client may send in each period `per`, on average."""

    per_s: Annotated[float, duration("1s", "1d")] = Field(default=1.0, alias="per")
    """The period to which `requests` refers."""

    burst: Annotated[int, whole_number(1, REQUESTS_MAX)] | None = if_unset("the same as `requests`")
    """How many requests a client may send at once after a pause. A page with images may need
    dozens."""

    by: Literal["client", "session", "header"] = "client"
    """What identifies a client. `"client"` is its address, as reported by `trusted_proxies` if
    there are any; for IPv6 it is the whole /64, which one customer usually has. `"session"` is a
    session known to one of the pool's `sticky` rules. `"header"` is the value of the header
    `name`, such as an API key; clients can invent values, so the backend must validate them. A
    client without a session or without the header is identified by its address, and so is one that
    repeats the header with another value, or whose key is `shared`, from `url-path` or from a
    `jwt_claim`."""

    name: Annotated[str, _HEADER_NAME] | None = if_unset("none")
    """The name of the header, for `by = "header"`."""

    group: Annotated[str, LABEL] | None = if_unset("each route counts on its own")
    """A name under which several routes with the same limit count a client's requests together,
    whatever their pools. With `by = "session"`, pools that set their own cookies have separate
    sessions."""


class UnlessSettings(Table):
    """Conditions for `unless` or `also`; a request matches the table if it meets all of them.

    A route skips a request that matches one table of `unless`, as in `unless = [{ path = "*.js" },
    { path = "*.css" }]`, or that fails one table of `also`.
    """

    host: Annotated[str, _HOST] | None = if_unset("any")
    """The host to match, written like the route's `host`."""

    path: Annotated[str, _PATH_PATTERN] | None = if_unset("any")
    """The path to match, written like the route's `path`."""

    exact: Annotated[bool, FLAG] = False
    """Match only `path` itself, not the paths below it."""

    method: tuple[Annotated[str, _METHOD], ...] = ()
    """The methods to match, written like the route's `method`."""

    header: Annotated[HeaderFields, HEADER_VALUES] = NO_HEADERS
    """The headers to match, written like the route's `header`."""

    cookie: Annotated[HeaderFields, NAMED_VALUES] = NO_HEADERS
    """The cookies to match, written like the route's `cookie`."""

    query: Annotated[HeaderFields, NAMED_VALUES] = NO_HEADERS
    """The query parameters to match, written like the route's `query`."""

    host_regex: Annotated[str, _HOST_REGEX] | None = None
    """Like the route's `host_regex`."""

    path_regex: Annotated[str, _PATH_REGEX] | None = None
    """Like the route's `path_regex`."""

    header_regex: Annotated[HeaderFields, HEADER_EXPRESSIONS] = NO_HEADERS
    """Like the route's `header_regex`."""

    cookie_regex: Annotated[HeaderFields, NAMED_EXPRESSIONS] = NO_HEADERS
    """Like the route's `cookie_regex`."""

    query_regex: Annotated[HeaderFields, NAMED_EXPRESSIONS] = NO_HEADERS
    """Like the route's `query_regex`."""

    certificate: Annotated[HeaderFields, CERTIFICATE_VALUES] = NO_HEADERS
    """Like the route's `certificate`."""

    certificate_regex: Annotated[HeaderFields, CERTIFICATE_EXPRESSIONS] = NO_HEADERS
    """Like the route's `certificate_regex`."""

    def __repr_args__(self) -> Iterator[tuple[str | None, Any]]:
        """Leave the regex and certificate options out of the `repr` while they are unset.

        The id of a rate limit is derived from this `repr`, and has to be the same in all releases,
        including those that lack these options.
        """
        for name, value in super().__repr_args__():
            if value or not str(name).endswith(("_regex", "certificate")):
                yield name, value


class RouteSettings(DeclaredTable):
    """A rule that matches requests by host and path, and says how to handle them.

    [The guide to routes](routes.md) explains conditions, filters and actions with examples, and
    says [which route wins](routes.md#which-route-wins) if several match.
    """

    # In these declarations, `shown` is the default as the manual describes it. A route that sets
    # the option needs one of the keys in `requires`. `is_detail` marks an option that only adjusts
    # another, and `in_python` a feature that the C fast path lacks.
    host: Annotated[str, _HOST] | None = condition(shown="any")
    """The requested host to match; the port is ignored. `*.` matches exactly one label, and `**.`
    one or more. A `*` anywhere else matches any characters, or none, as in `shop-*` or `*.shop.*`.
    Such patterns are tried after the hosts with whole labels, in the order of the file."""

    path: Annotated[str, _PATH_PATTERN] | None = condition(shown="any")
    """The path to match, including everything below it: `/api` matches `/api` and `/api/users`, but
    not `/apiary`. A trailing `/` makes no difference.

    A trailing `*` makes it a plain prefix, which may end within a segment: `/wp-*` matches
    `/wp-admin/` and `/wp-login.php`.

    A `*` anywhere else makes it a case-insensitive pattern for the whole path, in which each `*`
    matches any characters, or none. `*.php` matches paths with that ending, and `*/.git/*`
    everything in such a folder. `/wp-**` matches the same as `/wp-*`, but as a pattern: it ignores
    case, and is tried before later patterns and all prefixes.
    """

    exact: Annotated[bool, FLAG] = condition(default=False, requires=("path",))
    """Match only `path` itself, with or without a query, and not the paths below it."""

    from_: NetworkList = condition(default=(), alias="from")
    """Match only clients from these networks and addresses, such as `["10.0.0.0/8", "::1"]`. Behind
    `trusted_proxies`, the client address that they report is used."""

    not_from: NetworkList = condition(default=())
    """Do not match clients from these networks and addresses."""

    scheme: Literal["http", "https"] | None = condition(shown="any")
    """Match only clients that use this scheme. Behind a trusted proxy, the scheme that it reports
    is used."""

    method: tuple[Annotated[str, _METHOD], ...] = condition(default=())
    """Match only requests with one of these methods, such as `["PUT", "DELETE"]`."""

    header: Annotated[HeaderFields, HEADER_VALUES] = condition(default=NO_HEADERS)
    """Match only requests with these headers, such as `{ "User-Agent" = "*bot*" }`. A `*`
    matches any characters, or none, and case is ignored."""

    cookie: Annotated[HeaderFields, NAMED_VALUES] = condition(default=NO_HEADERS)
    """Match only requests with these cookies, such as `{ beta = "yes" }`. Values are matched as for
    `header`."""

    query: Annotated[HeaderFields, NAMED_VALUES] = condition(default=NO_HEADERS)
    """Match only requests with these query parameters, such as `{ lang = "de" }`. Values are
    matched as for `header`."""

    host_regex: Annotated[str, _HOST_REGEX] | None = condition()
    """A regular expression in place of `host`. It ignores case and the port, and is tried together
    with the patterns of hosts. See `path_regex` for the syntax."""

    path_regex: Annotated[str, _PATH_REGEX] | None = condition()
    r"""A regular expression in place of `path`, in [the syntax of
    RE2](https://github.com/google/re2/wiki/Syntax), which has no lookahead and no backreferences.
    It may match anywhere in the path, so anchor it with `^` and `$`. Begin it with `(?i)` to ignore
    case. In single quotes, TOML leaves backslashes alone: `'\.(jpg|png)$'`. Its groups are `{1}` to
    `{9}` in `rewrite` and `redirect`.

    It sees the path without its query, with dot segments and repeated slashes resolved, and with
    all escapes decoded except `%2F`. It matches bytes, so `é` is two characters.

    Matching takes linear time, and a listener may have thousands of expressions. A request gets 414
    or 431 if its slow searches take more than 20 ms of CPU time, or if a single one could take
    about as long, as `a.{1000}` could for a text of 2,000 bytes.
    """

    header_regex: Annotated[HeaderFields, HEADER_EXPRESSIONS] = condition(default=NO_HEADERS)
    """Like `header`, but with regular expressions: `{ "User-Agent" = '(?i)bot|crawler' }`. They may
    match anywhere in the value, and case matters. A request without the header does not match."""

    cookie_regex: Annotated[HeaderFields, NAMED_EXPRESSIONS] = condition(default=NO_HEADERS)
    """Like `cookie`, but with regular expressions, as for `header_regex`."""

    query_regex: Annotated[HeaderFields, NAMED_EXPRESSIONS] = condition(default=NO_HEADERS)
    """Like `query`, but with regular expressions, as for `header_regex`."""

    certificate: Annotated[HeaderFields, CERTIFICATE_VALUES] = condition(default=NO_HEADERS)
    """Match only clients whose certificate has these texts, such as `{ common_name = "agent-*" }`.
    The keys are the [placeholders](#listenerroutesheadersset_request) without `cert_`. Values are
    matched as for `header`. `{ verify = "NONE" }` matches the clients without a certificate, and no
    other text does.

    Write `subject` and `issuer` as their placeholders have them, or as `openssl x509 -nameopt
    RFC2253` prints them.

    Prefer `common_name` or `fingerprint` to a pattern for `subject`: `*OU=ops*` also matches a
    common name with that text. To refuse a certificate, revoke it or name its `serial`: a client
    can change the fingerprint of one that is signed with ECDSA.
    """

    certificate_regex: Annotated[HeaderFields, CERTIFICATE_EXPRESSIONS] = condition(
        default=NO_HEADERS
    )
    """Like `certificate`, but with regular expressions, as for `header_regex`."""

    unless: tuple[UnlessSettings, ...] = condition(default=())
    """Exceptions: requests that this route does not match."""

    also: tuple[UnlessSettings, ...] = condition(default=())
    """Further conditions, written like those of `unless`; a request has to meet all of them. Use it
    to test one thing twice, as in `path = "/shop"` with `also = [{ path = "*.jpg" }]`."""

    pool: Annotated[PoolName, LABEL] | None = action()
    """The pool that serves the requests. Each route needs one of `pool`, `split`, `files`,
    `answer`, `status_page`, `redirect` and `refuse`.

    Only `files` can be combined, with `pool` or `split`. The pool then gets the requests for which
    there is no file, and all methods other than GET and HEAD. The lookup is cheap if the kernel
    remembers that the file, or a folder above it, is missing. It does not on tmpfs, and the node
    cannot ask it under systemd's `RestrictSUIDSGID`; there, give paths that never have a file their
    own route.
    """

    split: Annotated[PoolWeights, POOL_WEIGHTS] | None = action()
    """Several pools in place of `pool`, each with its share of the new sessions: `{ stable = 95,
    canary = 5 }`. A session stays with its pool when the weights change, also if its weight becomes
    0. The pools need the same `sticky` rules; without any, each request is a new session. The
    weight `"backup"` is 0 for as long as another pool can take new sessions.

    `meshlb split` changes the weights on all nodes. See [versions of an
    application](deploying.md#versions-of-an-application).
    """

    files: Annotated[Path, FILE_PATH] | None = action()
    """A folder from which to serve static files. With `/srv/site`, the path `/logo.png` serves
    `/srv/site/logo.png`. With `path = "/static"` you usually also want `strip_prefix = "/static"`.
    A request for a folder gets its `index.html`, and text is served as UTF-8. To let browsers cache
    files, put `Cache-Control` in `set_response`.

    Files and folders whose names begin with a dot are never served, except for `.well-known`.
    Neither is anything outside the folder, even through a symbolic link.
    """

    fallback: Annotated[str, _RELATIVE_FILE] | None = action(is_detail=True)
    """The file in `files` to serve if the requested one does not exist, such as `"index.html"`. Use
    it for single-page applications that handle their paths in the browser."""

    ending: Annotated[str, _FILE_EXTENSION] | None = action(is_detail=True, requires=("files",))
    """A file name extension to try if the requested file does not exist. With `".html"`, the path
    `/about` serves `about.html`, unless there is a file `about`. Use it for the output of static
    site generators."""

    listing: Annotated[bool, FLAG] = action(default=False, is_detail=True)
    """Show a directory listing for folders without an `index.html`."""

    answer: AnswerSettings | None = action()
    """A fixed response from the node."""

    status_page: Annotated[bool | str, flag(or_word=METRICS_PAGE)] = action(
        default=False, in_python=True
    )
    """Serve the node's [dashboard](monitoring/dashboard.md), read-only. With `"metrics"`, serve
    [its metrics](monitoring/metrics.md) for Prometheus instead. The route must restrict access with
    `users_file`, `auth` or `from`. It has the same rank as any other route, and leaves requests
    that the page does not need, such as a POST, to the next one."""

    strip_prefix: Annotated[str, _PATH] | None = filter_(requires=POOL_SPLIT_OR_FILES)
    """A prefix to remove from the path before the backend gets it: with `/api`, `/api/users`
    becomes `/users`. It must be `path` or a leading part of it. The backend gets the prefix in
    `X-Forwarded-Prefix`.

    If `/api` itself is an HTML page, browsers are redirected to `/api/`, so that its relative links
    reach the same backend. Clients whose `Accept` does not include `text/html` are not
    redirected.
    """

    rewrite: Annotated[str, _REWRITE] | None = filter_()
    """The new path to send to the `pool`, or to look up in `files`. With `path = "/blog/*"`,
    `"/news/{1}"` turns `/blog/a` into `/news/a`. `{1}` is the text that the first `*` in `path`
    matched, `{2}` that of the second, and so on. Each `*` but the last matches as little as
    possible. With `path_regex`, `{1}` is the text of the first group. The inserted text keeps the
    client's percent-encoding, and cannot form a `..` segment. But it is taken from the normalised
    path, in which repeated slashes are merged and `.` and `..` resolved. `strip_prefix` keeps
    repeated slashes.

    The client's query is kept. If the new path has a query too, as in `"/index.php?page={1}"`, the
    client's is appended to it. End the value with `?` to drop the client's query.
    """

    map_locations: Annotated[bool | str, flag(or_word=OWN_PLACES)] | None = filter_(
        shown="`true` if `strip_prefix` is set", is_detail=True
    )
    """Add `strip_prefix` back to the site's URLs in responses, unless they already have it: if a
    wiki at `/wiki` redirects to `/login`, the client gets `/wiki/login`. This applies to
    `Location`, `Content-Location`, `Refresh`, `Link` and WebDAV's `href`. Where the backend names
    its own address instead of the site, even as a cookie's `Domain`, that is replaced with the
    site's.

    `"own"` replaces only the backend's own address, as nginx does. Set `false` for an application
    that knows its prefix and links to other applications on the site. Request bodies are not
    rewritten, so a CalDAV server must know its prefix.
    """

    map_cookies: Annotated[bool, FLAG] | None = filter_(
        shown="follows `map_locations`", is_detail=True, requires=("strip_prefix",)
    )
    """Add `strip_prefix` to the paths of the backend's cookies: for a wiki at `/wiki`, `Path=/`
    becomes `Path=/wiki`. This keeps two instances of an application from logging each other's users
    out. Set `false` for an application that logs users in to the whole site. Cookies named
    `__Host-...` always apply to the whole site, because browsers require that."""

    redirect: Annotated[str, _REDIRECT] | None = action()
    """Redirect clients to this address. If it has only a scheme and a host, such as
    `"https://{host}"` or `"https://www.{host}"`, the request's path and query are kept. If it has a
    path, such as `/new/`, all clients are sent to exactly that address. A trailing `{query}` then
    stands for `?` and the request's query, and `{1}` for the text that the first `*` in `path`
    matched, as in `rewrite`. In `"/search?q={1}{query}"`, `{1}` is escaped as one value, and the
    request's parameters follow after `&`. They go before a fragment, unless that begins with `#/`
    or `#!`, as in single-page applications.

    A request that is already at the target is not redirected, but goes to the next less specific
    route. So `"https://{host}"` does not affect clients that use HTTPS, including those for which a
    proxy in front reports it.
    """

    redirect_status: Annotated[int, one_of(301, 302, 303, 307, 308)] = action(
        default=308, is_detail=True, requires=("redirect",)
    )
    """The status of the redirect: 308 and 301 are permanent, 307 and 302 temporary. After 301 and
    302, most clients repeat a POST as a GET; after 303, all do."""

    redirect_always: Annotated[bool, FLAG] = action(
        default=False, is_detail=True, requires=("redirect",)
    )
    """Also redirect a request that is already at the target, so that no other route gets it."""

    refuse: Annotated[int, one_of(*REFUSALS)] | None = action()
    """Respond with this error status, without asking a backend. Use 403 to block a path, or 503 to
    close a site for a while. The route also catches [other
    spellings](../protocol/security.md#spellings-of-a-closed-path) that some backends would read as
    the same path, such as `//admin`, `/admin/../x` or `/x%2F..%2Fadmin;a=b` for `/admin`, and
    `/a%3Ab` for `/a:b`. That includes any letter case and a final slash, unless another route names
    that spelling, and HEAD if `method` has GET.

    Other statuses are not allowed, because they need more than a route can provide (401 needs a
    login challenge), or concern the connection or the message (408, 413).
    """

    limit: LimitSettings | None = filter_(requires=POOL_SPLIT_OR_FILES)
    """A rate limit on each client's requests to `pool` or `files`. By default there is none."""

    max_body_bytes: Annotated[int, size("1B", "1024GiB")] | None = filter_(
        alias="max_body", shown="no limit", requires=POOL_SPLIT_OR_FILES
    )
    """The size limit for a request body, such as `"10MiB"`. A larger body gets 413. The size of a
    chunked body is not known in advance, so the backend then sees an aborted request, unless
    requests are buffered."""

    buffer_requests: Annotated[bool, FLAG] | None = filter_(
        shown="the same as for the pool", requires=("pool", "split")
    )
    """Overrides the pool's `buffer_requests` for this route. Without it, a `split` buffers requests
    if one of its pools does."""

    buffer_responses: Annotated[bool, FLAG] | None = filter_(
        shown="the same as for the pool", requires=("pool", "split")
    )
    """Overrides the pool's `buffer_responses` for this route."""

    retry_on: tuple[Annotated[int, whole_number(400, 599)], ...] = filter_(
        default=(), requires=("pool", "split")
    )
    """The statuses after which a request is sent again, such as `[502, 503]`. This applies only to
    requests that are safe to repeat: those with an idempotent method and no body. A session stays
    with its backend; other requests try another one. See
    [retries](routes.md#retries)."""

    retries: Annotated[int, whole_number(1, RETRIES_MAX)] = filter_(
        default=1, is_detail=True, requires=("retry_on",)
    )
    """How often `retry_on` sends one request again. The client gets the last response."""

    retry_backoff_s: Annotated[float, duration("0s", "1m")] = filter_(
        default=0.0, alias="retry_backoff", is_detail=True, requires=("retry_on",)
    )
    """How long `retry_on` waits before it sends a request again."""

    timeout_s: Annotated[float, duration("0s", "365d")] | None = filter_(
        alias="timeout", shown="the pool's `response_timeout`", requires=("pool", "split")
    )
    """The time from the headers of a request to the end of its response, including all retries.
    After that the client gets 504, or a response that has begun is cut off. `"0s"` sets no limit.

    It replaces the pool's `response_timeout`, and does not count against a backend's health. It
    does not end an open WebSocket, or the wait for a login, a buffered body or a place in a queue.
    """

    try_timeout_s: Annotated[float, duration("0s", "365d")] | None = filter_(
        alias="try_timeout", shown="none", is_detail=True, requires=("pool", "split")
    )
    """Like `timeout`, but it starts again each time that the request is sent to a backend."""

    compress: Annotated[bool, FLAG] | None = filter_(shown="the same as for the listener")
    """Overrides the listener's `compress` for this route."""

    trace: Annotated[bool, FLAG] | None = filter_(shown="`by_default` of the listener's `tracing`")
    """Whether the listener's [`tracing`](#listenertracing) applies to this route. Set `false` for
    health checks: they get no span, and their `traceparent` passes unchanged."""

    require_certificate: Annotated[bool, FLAG] = filter_(default=False)
    """Respond with 403 to clients without a certificate, also for other spellings of the path, as
    with `refuse`. Use it where `client_verify` of the listener is `"optional"`."""

    users_file: Annotated[Path, ATTACHED_FILE] | None = filter_()
    """Require a login with HTTP Basic authentication, for the users in this file. Other clients get
    401, which makes browsers ask for a name and password. The login is also required before a
    redirect, and for other spellings of the path, as with `refuse`. A `limit` is checked first, so
    it slows down password guessing. To tell the backend the user's name, use `set_request = {
    "X-User" = "{user}" }`.

    The file has the format of `htpasswd`, with one line `NAME:HASH` per user. Use bcrypt (`htpasswd
    -B`); MD5, SHA-1, and the SHA-256 and SHA-512 of `mkpasswd` work too. Only the first line for a
    user applies, and `NAME:!` blocks the user. A reload reads the file again.
    """

    realm: Annotated[str, _REALM] = filter_(
        default="login", is_detail=True, requires=("users_file",)
    )
    """The realm of the login, which some browsers show in their prompt. Browsers send the same
    password to all routes of a site that have the same realm, so use a different realm for each
    `users_file`."""

    pass_password: Annotated[bool, FLAG] = filter_(
        default=False, is_detail=True, requires=("users_file",)
    )
    """Pass the `Authorization` header of logged-in users, including the password, to the backend.
    Set it for applications that read this header themselves."""

    auth: AuthSettings | None = filter_(in_python=True)
    """An external service that authorizes each request."""

    cors: CorsSettings | None = filter_()
    """Let the pages of other sites use this route."""

    headers: HeaderSettings = filter_(default_factory=HeaderSettings)
    """Changes to the headers of this route's requests and responses."""

    error_pages: Annotated[ErrorPages, ERROR_PAGES] = filter_(default=NO_PAGES)
    """Like the listener's `error_pages`, but only for this route. Errors without a page here use
    the listener's page."""

    @property
    def pools(self) -> tuple[PoolName, ...]:
        """The names of the pools that may serve the requests."""
        if self.split is not None:
            return self.split.pools
        return () if self.pool is None else (self.pool,)


# The TOML keys of a route's options by role, without those that only adjust another option.
CONDITIONS: Final = keys_with_role(Role.CONDITION, RouteSettings)
FILTERS: Final = keys_with_role(Role.FILTER, RouteSettings)
ACTIONS: Final = keys_with_role(Role.ACTION, RouteSettings)

FURTHER_CONDITIONS: Final = tuple(key for key in CONDITIONS if key not in ("host", "path", "exact"))
"""The conditions that distinguish routes for the same host and path."""
