"""Converts `return` and `rewrite` of nginx into the redirects and fixed answers of routes."""

import re
from collections.abc import Sequence
from typing import Final

from meshlb.foreign_config.draft import Options, fixed_answer, is_valid_option, refusal_option
from meshlb.foreign_config.nginx.parser import Directive
from meshlb.foreign_config.routing.criteria import ALWAYS, Condition
from meshlb.foreign_config.routing.expressions import PathExpression, path_expression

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
_ANY_PATH: Final = re.compile(
    r"\^?/?|\^?/?\??(?:\.\*|\((?:\?P?<(?P<name>\w+)>)?/?\??\.\*\))\$?", re.ASCII
)
"""Matches the regex of a `rewrite` that accepts every path; `name` is that of its named group."""

_ABSOLUTE_URL: Final = re.compile(r"https?://|\$scheme")
"""Matches the beginning of a replacement that makes a `rewrite` redirect even without a flag."""
_ORIGIN_AND_REST: Final = re.compile(r"(https?://[^/?]+)?(.*)", re.DOTALL)
"""Splits a URL into its origin, if it has one, and the rest."""
_SAME_HOST_OVER_HTTPS: Final = re.compile(r"https://(?:www\.)?\$(?:\{?http_)?(?:host|server_name)")
_SAME_PATH: Final = re.compile(r"/?\$(?:request_uri|uri(?:\$is_args\$args|\?\$args)?)\??")
"""Matches the variables that repeat the request's own path, with or without its query."""
_QUERY: Final = re.compile(r"(?:\$is_args|[?&])\$(?:args|query_string)\Z")
_HOST_NAME: Final = re.compile(r"[\w-]+(?:\.[\w-]+)*", re.ASCII)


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
    return any(_SAME_HOST_OVER_HTTPS.match(word) for word in directive.words)


def may_be_at_target(target: str, scheme: str) -> bool:
    """Return whether a request at a listener for `scheme` may already be at a redirect's `target`.

    The route's host is no help, because a default server gets the requests for any host.
    """
    pattern = rf"(?:{scheme}://[^/:]+[:\d]*)?(?:/[^?{{]*)?(?:\?.*|{{query}})?"
    return re.fullmatch(pattern, target) is not None


def responses_of(
    directive: Directive,
    scheme: str,
    server_names: Sequence[str] = (),
    *,
    kind: str = "",
    path_regex: PathExpression | None = None,
) -> Sequence[tuple[Condition, Options]]:
    """Convert a `return` or a redirecting `rewrite` into (condition, route options) pairs.

    The result is empty if routes cannot respond in the same way.

    Args:
        scheme: the scheme of the listener.
        server_names: the names of the server.
        kind: the media type for the text of a `return`.
        path_regex: the regex to whose groups `$1` refers.
    """
    if directive.name == "rewrite":
        return _rewrite_responses(directive, scheme, server_names)
    code, url = (*directive.words, "", "")[:2]
    if len(directive.words) == 1 and ":" in code:  # `return URL;` means a 302.
        code, url = "302", code
    if code in _REDIRECT_STATUSES:
        return _redirect_responses(ALWAYS, url, code, scheme, server_names, path_regex)

    # With any other status, the second argument is the body. An error without one is a refusal.
    has_fixed_body = "$" not in url and bool(url or not is_error_return(directive))
    if has_fixed_body and (answer := fixed_answer(code, url, kind)) is not None:
        return [(ALWAYS, {"answer": answer})]
    return [(ALWAYS, refusal_option(int(code)))] if is_error_return(directive) else []


def _rewrite_responses(
    directive: Directive, scheme: str, server_names: Sequence[str]
) -> Sequence[tuple[Condition, Options]]:
    """Convert a `rewrite` that redirects; see `responses_of`."""
    pattern, url, code = (*directive.words, "", "", "")[:3]
    code = code if code in _REDIRECT_STATUSES else "redirect"
    if (match := _ANY_PATH.fullmatch(pattern)) is not None:
        # The regex captures the whole path, so try to redirect without a regex.
        # If the regex has no named group, the second alternative is just the text `None`.
        url_with_path = re.sub(rf"/?\$\{{?(?:1|{match['name']})\b\}}?", "$request_uri", url)
        if responses := _redirect_responses(
            ALWAYS, _with_query(url_with_path), code, scheme, server_names
        ):
            return responses
    expression = path_expression(pattern)
    if expression is None:
        return []
    return _redirect_responses(
        expression.condition, _with_query(url), code, scheme, server_names, expression
    )


def _with_query(url: str) -> str:
    """Return the URL of a `rewrite` with the query, which nginx appends unless it ends in `?`."""
    return (
        url.removesuffix("?")
        if url.endswith("?") or "$request_uri" in url
        else f"{url}$is_args$args"
    )


def _redirect_responses(
    where: Condition,
    url: str,
    code: str,
    scheme: str,
    server_names: Sequence[str],
    path_regex: PathExpression | None = None,
) -> Sequence[tuple[Condition, Options]]:
    """Return the one (condition, options) pair for a redirect; none if a route cannot have it."""
    target = redirect_target(
        # `convert_template` writes `$1` as `{1}`.
        url if path_regex is None else path_regex.convert_template(url),
        scheme,
        server_names,
    )
    if target is None:
        return []
    options: Options = {"redirect": target, "redirect_status": _REDIRECT_STATUSES[code]}
    return [(where, options if path_regex is None else path_regex.with_regex_if_needed(options))]


def redirect_target(url: str, scheme: str, server_names: Sequence[str] = ()) -> str | None:
    """Return the `redirect` of a route for a URL of nginx; None if a route cannot have it.

    `server_names` are the names of the server; the first one is the value of `$server_name`.
    """
    url = re.sub(r"\$\{(\w+)\}", r"$\1", url).replace("$scheme", scheme)
    if server_names and _HOST_NAME.fullmatch(server_names[0]) and server_names[0] != "_":
        url = url.replace("$server_name", server_names[0])
    url = re.sub(r"\$(?:http_)?host(?::\$server_port)?\b|\$server_name\b", "{host}", url)

    match = _ORIGIN_AND_REST.fullmatch(url)
    assert match is not None
    origin = match[1] or ""
    rest = match[2]
    if "$" in origin:  # As in `https://a.test$request_uri`, where the variable begins the path.
        origin, _, after_dollar = origin.partition("$")
        rest = f"${after_dollar}{rest}"
    if origin and _SAME_PATH.fullmatch(rest):
        target = origin  # A redirect to a bare origin keeps the path and the query.
    else:
        query = "{query}" if _QUERY.search(rest) else ""
        target = origin + (_QUERY.sub("", rest) or "/") + query
    is_valid = "$" not in target and is_valid_option("listener.*.routes.*.redirect", target)
    return target if is_valid else None
