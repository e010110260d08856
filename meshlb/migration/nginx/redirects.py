"""Converts `return` and `rewrite` of nginx into the redirects and fixed answers of routes."""

import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from meshlb.foreign_syntax.nginx.parser import Directive
from meshlb.foreign_syntax.nginx.templates import (
    Variable,
    has_literal_brace,
    path_in,
    pieces_of,
    substituted,
    variables_in,
    without_query_variable,
)
from meshlb.migration.draft import (
    NGINX_NO_RESPONSE,
    Options,
    fixed_answer,
    is_valid_option,
    refusal_option,
)
from meshlb.migration.routing.criteria import ALWAYS, Condition
from meshlb.migration.routing.expressions import PathExpression, path_expression

_REDIRECT_STATUSES: Final = {
    "permanent": 301,
    "redirect": 302,
    "301": 301,
    "302": 302,
    "303": 303,
    "307": 307,
    "308": 308,
}
"""The status for each flag of `rewrite`, and for each code of `return`, that redirects."""
_WHOLE_PATH: Final = re.compile(
    r"\^?(?P<slash>/\??)?\((?:\?P?<(?P<name>\w+)>)?(?(slash)|(?:/\??)?)\.\*\)\$?", re.ASCII
)
"""Matches a regex whose group captures the whole path, or all of it after the first `slash`."""
_PATH_AFTER_SLASH: Final = "^/(.*)"
_ABSOLUTE_URL: Final = re.compile(r"https?://|\$scheme")
"""Matches the beginning of a replacement that makes a `rewrite` redirect even without a flag."""
_ORIGIN_AND_REST: Final = re.compile(r"(https?://[^/?$]+)?(.*)", re.DOTALL)
"""Splits a URL into its origin, if it has one, and the rest."""
_SAME_HOST_OVER_HTTPS: Final = re.compile(r"https://(?:www\.)?\$(?:(?:http_)?host|server_name)")

_REPEATED_QUERY_ADVICE: Final = "nginx put the query into this address twice, and meshlb only once"
_LOST_PORT_ADVICE: Final = (
    "`{host}` has no port: add the one that clients use to `redirect` of the route"
)


def is_error_return(directive: Directive) -> bool:
    """Return whether a directive is a `return` with a 4xx or 5xx status."""
    code = directive.value
    return directive.name == "return" and re.fullmatch(r"[45]\d\d", code, re.ASCII) is not None


def is_redirecting_rewrite(rewrite: Directive) -> bool:
    """Return whether a `rewrite` redirects clients."""
    has_redirect_flag = rewrite.words[-1:] in (("permanent",), ("redirect",))
    return has_redirect_flag or _ABSOLUTE_URL.match("".join(rewrite.words[1:2])) is not None


def redirects_to_https(directive: Directive) -> bool:
    """Return whether a directive redirects clients to the same site over TLS."""
    return any(_SAME_HOST_OVER_HTTPS.match(substituted(word, {})) for word in directive.words)


def responses_of(
    directive: Directive,
    constants: Mapping[str, str],
    *,
    kind: str = "",
    path_regex: PathExpression | None = None,
) -> Sequence[tuple[Condition, Options]]:
    """Convert a `return` or a redirecting `rewrite` into (condition, route options) pairs.

    The result is empty if routes cannot respond in the same way.

    Args:
        constants: the variables that have one value for all requests, such as `scheme`.
        kind: the media type for the text of a `return`.
        path_regex: the regex to whose groups `$1` refers.
    """
    if directive.name == "rewrite":
        pattern, url, flag = (*directive.words, "", "", "")[:3]
        expression = path_expression(pattern)
        options = expression and _redirect(_rewritten_url(pattern, url), constants, expression)
        status = {"redirect_status": _REDIRECT_STATUSES.get(flag, 302)}
        return [(expression.condition, options | status)] if expression and options else []

    code, url = (*directive.words, "", "")[:2]
    if len(directive.words) == 1 and ":" in code:  # `return URL;` means a 302.
        code, url = "302", code
    if code.isdigit() and code in _REDIRECT_STATUSES:
        options = _redirect(url, constants, path_regex)
        return [(ALWAYS, options | {"redirect_status": int(code)})] if options else []

    # With any other status, the second argument is the body. An error without one is a refusal.
    has_fixed_body = not variables_in(url) and bool(url or not is_error_return(directive))
    if has_fixed_body and (answer := fixed_answer(code, url, kind)) is not None:
        return [(ALWAYS, {"answer": answer})]
    return [(ALWAYS, refusal_option(int(code)))] if is_error_return(directive) else []


def differences_of(directive: Directive, options: Options, port: int) -> Iterator[str]:
    """Yield the advice for each way in which the response with `options` is not that of nginx.

    `port` is the port of the listener.
    """
    word = "".join(directive.words[1:2]) or directive.value
    names = variables_in(word)
    if "redirect" in options:
        if directive.name == "rewrite" and _has_query(word) and not word.endswith("?"):
            yield _REPEATED_QUERY_ADVICE
        if "http_host" in names and "{host}" in options["redirect"] and port not in (80, 443):
            yield _LOST_PORT_ADVICE
    elif "refuse" in options and is_error_return(directive):
        if int(directive.value) not in (options["refuse"], NGINX_NO_RESPONSE):
            yield f"clients get {options['refuse']} instead"
        elif directive.words[1:]:
            yield "clients get meshlb's own page instead of this text: see `error_pages`"


def _has_query(url: str) -> bool:
    return not {"args", "request_uri"}.isdisjoint(variables_in(url))


def _rewritten_url(pattern: str, url: str) -> str:
    """Return the URL to which `rewrite PATTERN URL` redirects, as `return` would write it."""
    if whole := _WHOLE_PATH.fullmatch(pattern):
        # With `$uri` in place of the group, the route may need no regex.
        url = substituted(url, {whole["name"].lower(): "$1"} if whole["name"] else {})
        if not whole["slash"] or url.count("$1") == url.count("/$1"):
            url = substituted(url.replace("/$1", "$1"), {"1": "$uri"})
    if url.endswith("?") or _has_query(url):
        return url.removesuffix("?")
    return url + ("&$args" if "?" in url else "?$args")


def _redirect(url: str, constants: Mapping[str, str], regex: PathExpression | None) -> Options:
    """Return the options of a route that redirects to `url`; empty if no route can.

    `regex` is the expression to whose groups `$1` refers.
    """
    if has_literal_brace(substituted(url, constants)):
        return {}
    # Browsers resolve a bare path against the scheme, host and port that they have asked for.
    url = re.sub(rf"\A{constants['scheme']}://\$http_host(?=/)", "", substituted(url, constants))
    url = substituted(url, {"host": "{host}", "http_host": "{host}"})
    url = re.sub(r"\A(http://[^/]+):80\b|\A(https://[^/]+):443\b", r"\1\2", url)
    origin, rest = _ORIGIN_AND_REST.split(url)[1:3]

    if pieces_of(rest)[-1:] == (Variable("request_uri"),):
        rest = substituted(rest, {"request_uri": "$uri?$args"})
    path, has_query = without_query_variable(rest)
    if has_query and ("?" in path) != (rest[len(path)] == "&"):
        return {}  # nginx joins the query with another sign than a route would.
    if "uri" in variables_in(path):
        if origin and has_query and path in ("$uri", "/$uri"):
            return _if_valid({"redirect": origin})  # A bare origin keeps the path and the query.
        if any(map(str.isdigit, variables_in(path))) or "uri" not in variables_in(path_in(path)):
            return {}
        path = substituted(path.replace("/$uri", "$uri"), {"uri": "/$1"})
        regex = path_expression(_PATH_AFTER_SLASH)

    path = path if path[:1] not in ("", "?") or not origin else f"/{path}"
    path = regex.convert_template(path) if regex else path
    options = {"redirect": f"{origin or ''}{path}{'{query}' if has_query else ''}"}
    return _if_valid(regex.with_regex_if_needed(options) if regex else options)


def _if_valid(options: Options) -> Options:
    target = options["redirect"]
    is_valid = not variables_in(target) and is_valid_option("listener.*.routes.*.redirect", target)
    return options if is_valid else {}
