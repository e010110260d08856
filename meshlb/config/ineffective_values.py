"""Warnings about values that the schema accepts, but that cannot do what they seem to say.

Most are the syntax of another proxy, such as nginx's `$host`, or an option without the one that it
depends on. They are not errors, because a file that any release has accepted has to start. The
warnings are logged, so they never quote a whole value that may be a secret.
"""

import re
from collections.abc import Iterator
from typing import Final

from meshlb.config import paths
from meshlb.config.paths import OptionPath
from meshlb.config.schema import HeaderSettings, ListenerSettings, RouteSettings, Settings
from meshlb.config.schema.cors import ANY_ORIGIN
from meshlb.config.schema.route import UnlessSettings
from meshlb.core.affinity.keys.key_kinds import KeyCarrier
from meshlb.core.protocols.http.placeholders import IN_FIELDS, LOGIN_URL_PLACEHOLDERS, USER

Mistakes = Iterator[tuple[OptionPath, str]]
"""Pairs of (option path relative to the table that is checked, advice about its mistake)."""

_find_foreign_capture = re.compile(r"\$\{([1-9])\}|[$\\]([1-9])").search
r"""Finds a reference to a regex group as other proxies write it: `$1`, `${1}` or `\1`."""
# Finds a variable of another proxy, which meshlb would send literally.
_find_foreign_variable = re.compile(
    r"\$\{?(?:host|scheme|uri|args|is_args|query_string"
    r"|(?:arg|cookie|escaped|http|proxy|remote|request|server|ssl|upstream)_\w+)\b\}?"  # nginx
    r"|%\[[a-z][\w.(),-]*\]|%ci\b"  # HAProxy
    r"|%\{\w+\}"  # Apache
    r"|\{(?:http|env|header)\.[\w.-]+\}"  # Caddy
).search
_find_placeholders = re.compile(r"\{[\w-]+\}").findall

_SYNTAX_MISTAKES: Final = (
    ("host", r"\A_\Z", "matches only this very name; for any host, remove it"),
    ("host_regex", r"://|[a-z]:[0-9]+\$?\Z", "sees a host without scheme and port; remove these"),
    ("path", r"//", "is compared with paths whose repeated slashes are merged; write one"),
    (
        "path",
        r"\(\.[*+]\)|\\[.dw]|\[.+\][*+]|\(.*\|.*\)|\$\Z|[^/*]\.\+",
        "is not read as a regular expression; use `path_regex`, or `*` for any characters",
    ),
    ("path", r"/:[a-z]|\{.+\}", "has no named parts or alternatives; use `*` or `path_regex`"),
    ("path_regex", r"\A(?:\(\?i\))?\^\w[^|?*][^|]*\Z", "never matches; a path begins with `/`"),
    ("path_regex", r"\\\?\w", "sees the path without its query; use `query` or `query_regex`"),
    ("path_regex", r"%(?!2[Ff5])[2-9A-F][0-9A-F]", "sees a decoded path; write the character"),
    *(
        (option, r"\A~\*?[ ^]", "is an expression even without the `~` of nginx; remove that")
        for option in ("host_regex", "path_regex")
    ),
)
"""Triples of (option of a route, regex that finds a mistake in its value, advice)."""

_NO_WILDCARD: Final = "a `*` within a name matches only itself; list each header"


def warnings(settings: Settings) -> Iterator[str]:
    """Yield a line for each value that cannot work."""
    for option_path, advice in _mistakes_in_settings(settings):
        yield f"{paths.show(option_path)}: {advice}"


def _under_path(option_path: OptionPath, *groups: Mistakes) -> Mistakes:
    """Chain the mistakes in `groups`, and put `option_path` in front of their relative paths."""
    return (
        ((*option_path, *relative_path), advice)
        for group in groups
        for relative_path, advice in group
    )


def _mistakes_in_settings(settings: Settings) -> Mistakes:
    for option_path, table in settings.access_log_tables.items():
        set_options = table.model_fields_set
        for option in ("access_log_format", "access_log_only"):
            if option in set_options and "access_log" not in set_options:
                yield (*option_path, option), "has no effect without `access_log`; set that"

    for number, listener in enumerate(settings.listeners):
        yield from _under_path(("listener", number), _mistakes_in_listener(listener))
        for index, route in enumerate(listener.routes):
            yield from _under_path(
                ("listener", number, "routes", index),
                _mistakes_in_conditions(route),
                _mistakes_in_urls_and_answer(route),
                _unmet_dependencies(route, listener, settings),
                _under_path(("headers",), _mistakes_in_headers(route.headers)),
                _under_path(("auth",), _mistakes_in_auth(route, listener)),
                _under_path(("cors",), _mistakes_in_cors(route, listener)),
            )

    for name, pool in settings.pools.items():
        for index, backend in enumerate(pool.backends):
            if backend.sticky and "sticky" in backend.model_fields_set and not pool.sticky:
                header = f"[{paths.show(('pool', name))}]"
                advice = (
                    "pins no session, because the pool has no rules; write"
                    f' `sticky = [{{ by = "cookie" }}]` under {header} instead'
                )
                yield ("pool", name, "backend", index, "sticky"), advice
        for index, rule in enumerate(pool.sticky):
            # A rule's `carrier` says where it finds its key; `LB_COOKIE` is the cookie that meshlb
            # sets.
            is_name_matched_literally = rule.kind.carrier not in (
                KeyCarrier.LB_COOKIE,
                KeyCarrier.BODY,
            )
            # Find a wildcard, a separator or an nginx variable in what should be a plain name.
            if is_name_matched_literally and re.search(
                r"[*=;?&]|\A\$(?:arg|cookie|http)_", rule.name or ""
            ):
                advice = "is looked for exactly as written; expected only the name, such as `sid`"
                yield ("pool", name, "sticky", index, "name"), advice


def _mistakes_in_listener(listener: ListenerSettings) -> Mistakes:
    yield from _under_path(("headers",), _mistakes_in_headers(listener.headers))
    if listener.tracing and re.search(r":4317/?\Z", listener.tracing.endpoint or ""):
        advice = "port 4317 usually takes gRPC, but spans are sent by HTTP; use port 4318"
        yield ("tracing", "endpoint"), advice
    if not (listener.ingress or any(route.users_file for route in listener.routes)):
        for name, value in listener.headers.set_request:
            if USER in value:
                advice = f"{USER} is always empty, because no route has `users_file`"
                yield ("headers", "set_request", name), advice


def _mistakes_in_conditions(table: RouteSettings | UnlessSettings) -> Mistakes:
    """Find mistakes in the conditions of a route, or of one of its `unless` or `also` tables."""
    for option, mistake_regex, advice in _SYNTAX_MISTAKES:
        if (value := getattr(table, option)) and re.search(mistake_regex, value):
            yield (option,), advice
    if table.exact and "*" in (table.path or ""):
        yield ("exact",), "lets the `*` in `path` match only itself; remove it"
    for option in ("header", "cookie", "query"):
        for name, value in getattr(table, option):
            if "*" in name:
                yield (option, name), "a `*` in a name matches only itself; write the whole name"
            elif re.search(r"\A(?:\^|~[*^ ]|\(\?i\)|\.\*)", value):
                yield (option, name), f"is not read as a regular expression; use `{option}_regex`"
            elif option != "query" and value != value.strip():
                yield (option, name), "never matches with spaces around it; remove them"
            elif option == "query" and re.search(r"%[0-9A-F]{2}", name + value):
                yield (option, name), "is compared with decoded text; write the character"
    if isinstance(table, RouteSettings):
        for option in ("unless", "also"):
            for index, nested in enumerate(getattr(table, option)):
                yield from _under_path((option, index), _mistakes_in_conditions(nested))


def _foreign_variables(option_path: OptionPath, text: str | None) -> Mistakes:
    """Find a variable of another proxy, such as nginx's `$host`, in `text`."""
    if text and (match := _find_foreign_variable(text)):
        yield (
            option_path,
            f"`{match[0]}` is sent as it is; `meshlb options` lists meshlb's placeholders",
        )


def _mistakes_in_urls_and_answer(route: RouteSettings) -> Mistakes:
    """Find placeholders that do not work in `redirect`, `rewrite` or a fixed `answer`."""
    for option, url in (("redirect", route.redirect), ("rewrite", route.rewrite)):
        yield from _foreign_variables((option,), url)
        if url and (match := _find_foreign_capture(url)):
            advice = f"`{match[0]}` is not a placeholder; write `{{{match[1] or match[2]}}}`"
            yield (option,), advice
    text = (route.answer.text if route.answer else None) or ""
    # `IN_FIELDS.pattern` finds the placeholders that work in header values, such as `{client}`.
    if text and (match := _find_foreign_variable(text) or re.search(IN_FIELDS.pattern, text)):
        yield ("answer", "text"), f"`{match[0]}` is sent as it is, because the text is fixed"


def _mistakes_in_headers(headers: HeaderSettings) -> Mistakes:
    for option in sorted(headers.model_fields_set - {"set_on_status", "add_on_status"}):
        if option.startswith("remove_"):
            yield from _wildcards_in_names(option, getattr(headers, option))
            continue
        for name, value in getattr(headers, option):
            yield from _foreign_variables((option, name), value)
            if match := re.search(r"\{[1-9]\}|(?<!\w)\$[1-9](?![\w$])", value):
                advice = f"`{match[0]}` is sent as it is; only `rewrite` and `redirect` have groups"
                yield (option, name), advice


def _wildcards_in_names(
    option: str, names: tuple[str, ...], *, allows_lone_star: bool = False
) -> Mistakes:
    """Find `*` in the header names of an option; with `allows_lone_star`, a lone `*` is allowed."""
    for index, name in enumerate(names):
        if "*" in name and not (allows_lone_star and name == "*"):
            yield (option, index), _NO_WILDCARD


def _unmet_dependencies(
    route: RouteSettings, listener: ListenerSettings, settings: Settings
) -> Mistakes:
    """Find options of a route that depend on something which is not there."""
    if route.trace and listener.tracing is None:
        yield ("trace",), "has no effect without `tracing` in the listener; set that"
    listener_scheme = "http" if listener.tls is None else "https"
    # A proxy in front of meshlb may report another scheme than the listener's own.
    may_be_behind_proxy = listener.trusted_proxies or listener.proxy_protocol
    if route.scheme not in (None, listener_scheme) and not may_be_behind_proxy:
        advice = (
            f"never matches, as all clients use {listener_scheme}; is `trusted_proxies` missing?"
        )
        yield ("scheme",), advice
    if route.from_ and {*route.from_} <= {*route.not_from}:
        yield ("from",), "never matches, because `not_from` has the same networks"
    is_sticky = any(settings.pools[name].sticky for name in route.pools)
    if route.limit and route.limit.by == "session" and not is_sticky:
        advice = "counts by address, because the route has no pool with `sticky` rules"
        yield ("limit", "by"), advice


def _mistakes_in_auth(route: RouteSettings, listener: ListenerSettings) -> Mistakes:
    """Find mistakes in a route's `auth`, which lets an external service check each request."""
    if (auth := route.auth) is None:
        return
    yield from _foreign_variables(("path",), auth.path)
    yield from _foreign_variables(("sign_in",), auth.sign_in)
    yield from _wildcards_in_names("fields", auth.fields)
    for name in _find_placeholders(auth.path):
        if name not in LOGIN_URL_PLACEHOLDERS.values:
            yield (
                ("path",),
                f"`{name}` is sent as it is; expected {', '.join(LOGIN_URL_PLACEHOLDERS.values)}",
            )

    # Clients loop if the sign-in page itself requires the login.
    sign_in_path = (auth.sign_in or "").partition("?")[0]
    is_prefix_route = route.model_fields_set.isdisjoint(
        ("path_regex", "exact", "method", "unless", "also")
    )
    route_covers_sign_in = sign_in_path.startswith("/") and f"{sign_in_path}/".startswith(
        f"{(route.path or '').rstrip('/')}/"
    )
    if is_prefix_route and route_covers_sign_in and all(other.auth for other in listener.routes):
        advice = "requires this login too, so clients loop; give it a route without `auth`"
        yield ("sign_in",), advice


def _mistakes_in_cors(route: RouteSettings, listener: ListenerSettings) -> Mistakes:
    if (cors := route.cors) is None:
        return
    yield from _wildcards_in_names("headers", cors.headers, allows_lone_star=True)
    yield from _wildcards_in_names("expose", cors.expose, allows_lone_star=True)
    if cors.credentials and ANY_ORIGIN in cors.origins:
        yield ("credentials",), 'browsers ignore it if `origins` has "*"; list the sites'
    if cors.credentials and "**" in cors.origins:
        yield ("origins",), '"**" lets any site read with cookies; list the sites'
    if cors.credentials and "null" in cors.origins:
        yield ("origins",), '"null" lets any site read with cookies, from a sandbox; remove it'
    if cors.credentials and "*" in cors.expose:
        yield ("expose",), 'browsers ignore "*" in requests with cookies; list the headers'
    if "set-cookie" in map(str.lower, cors.expose):
        yield ("expose",), "browsers never let a page read Set-Cookie; remove it"
    for index, origin in enumerate(cors.origins):
        if re.match(r"(?:wss?|file)://|.*\.(?::[0-9]+)?\Z", origin):
            advice = 'expected the site of the page, such as "https://shop.example"'
            yield ("origins", index), advice
    if (cors.methods or cors.headers) and all(
        _needs_credentials(other) for other in listener.routes if other.cors
    ):
        advice = 'add a route with `method = ["OPTIONS"]` and the same `cors`'
        yield (), f"preflights lack the headers or cookies that this route matches; {advice}"


def _needs_credentials(route: RouteSettings) -> bool:
    """Return whether `route` matches on a cookie, or on a header that a page's script sets.

    A browser sends neither in a CORS preflight request.
    """
    names = (name for name, _ in (*route.header, *route.header_regex))
    is_script_header = re.compile(r"(?i)authorization|content-type|x-(?!forwarded-).+").fullmatch
    return bool(route.cookie or route.cookie_regex) or any(map(is_script_header, names))
