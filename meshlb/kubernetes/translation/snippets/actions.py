"""Translates the directives that decide who answers: `return`, `rewrite`, `allow` and `deny`."""

from collections.abc import Iterable, Iterator
from typing import Final

from meshlb.config.schema import RouteSettings
from meshlb.config.schema.route import ANSWER_STATUSES, REFUSALS
from meshlb.core.expressions import path_expression_of
from meshlb.core.networks import Networks
from meshlb.foreign_syntax.nginx.parser import Directive
from meshlb.foreign_syntax.nginx.templates import has_literal_brace, substituted, variables_in
from meshlb.kubernetes.translation.locations import URL_SCHEMES
from meshlb.kubernetes.translation.objects import Options, RejectedError, schema_error
from meshlb.kubernetes.translation.policy import normalise_network, redirect_to
from meshlb.kubernetes.translation.snippets.conditions import both, regex_of
from meshlb.kubernetes.translation.snippets.directives import UnsupportedError

_URL_STARTS: Final = (*URL_SCHEMES, "$scheme://")
_REDIRECT_STATUSES: Final = ("301", "302", "303", "307", "308")
_STATUS_BY_FLAG: Final = {"permanent": 301, "redirect": 302}
_CLOSE_CONNECTION: Final = "444"
"""The status for which nginx closes the connection. A route refuses such requests with 403."""

_URL_ADVICE: Final = (
    "expected a URL or a path with no other variables than $scheme, $host, and either the groups"
    " $1 to $9 or a final $request_uri"
)


def return_routes(directive: Directive, regex: str, media_type: str) -> list[Options]:
    """Return the routes for a `return`.

    Args:
        regex: the expression to whose groups `$1` refers; empty if there is none.
        media_type: the type of a body.
    """
    match directive.words:
        case (url,) if url.startswith(_URL_STARTS):
            return _redirects(directive, url, 302, regex)
        case (status, url) if status in _REDIRECT_STATUSES:
            return _redirects(directive, url, int(status), regex)
        case (status,) if status == _CLOSE_CONNECTION:
            return [{"refuse": 403}]
        case (status,) if status in map(str, REFUSALS):
            return [{"refuse": int(status)}]
        case (status, *rest) if status in map(str, ANSWER_STATUSES) and len(rest) <= 1:
            if "$" in (text := "".join(rest)):
                raise UnsupportedError(directive, "expected a text without variables")
            body = {} if status == "204" else {"text": text, "type": media_type}
            return [{"answer": {"status": int(status), **body}}]
    statuses = ", ".join((*map(str, ANSWER_STATUSES), _CLOSE_CONNECTION))
    raise UnsupportedError(directive, f"expected a redirect, or one of the statuses {statuses}")


def rewrite_routes(directive: Directive) -> list[Options]:
    """Return the routes for a `rewrite`: redirects, or else one route with the option `rewrite`."""
    match directive.words:
        case (text, target) | (text, target, "break" | "last" | "permanent" | "redirect"):
            regex = regex_of(directive, text)
        case _:
            raise UnsupportedError(directive, "expected an expression, a replacement and a flag")

    flag = "".join(directive.words[2:])
    if flag in _STATUS_BY_FLAG or target.startswith(_URL_STARTS):
        # nginx appends the request's query, unless the replacement ends in `?`.
        has_query = target.endswith(("?", "$request_uri", "$is_args$args"))
        url = target.removesuffix("?") if has_query else f"{target}${{is_args}}$args"
        routes = _redirects(directive, url, _STATUS_BY_FLAG.get(flag, 302), regex)
        if regex == "^":
            return routes
        return [limited for route in routes if (limited := both(route, {"path_regex": regex}))]

    template = _with_groups(directive, target, regex)
    if "$" in template or schema_error(RouteSettings, "rewrite", template):
        raise UnsupportedError(directive, "expected a path with no other variables than $1 to $9")
    return [{"path_regex": regex, "rewrite": template}]


def _redirects(directive: Directive, url: str, status: int, regex: str) -> list[Options]:
    """Return the route that redirects to `url`, or one for each scheme if it has `$scheme`."""
    variables = variables_in(url)
    has_groups = any(map(str.isdigit, variables))
    if has_groups and (not regex or "request_uri" in variables):
        raise UnsupportedError(directive, _URL_ADVICE)
    url = _with_groups(directive, url, regex) if has_groups else _checked(directive, url)

    routes = []
    for scheme in ("http", "https") if "scheme" in variables else ("",):
        try:
            address = substituted(url, {"scheme": scheme})
            route = redirect_to(directive.name, address, has_groups=has_groups)
        except RejectedError:
            raise UnsupportedError(directive, _URL_ADVICE) from None
        if has_groups:
            route["path_regex"] = regex
        if scheme:
            route["scheme"] = scheme
        routes.append({**route, "redirect_status": status, "redirect_always": True})
    return routes


def _with_groups(directive: Directive, target: str, regex: str) -> str:
    """Return `target` with `{1}` for `$1`, or with nothing if `regex` has no such group."""
    count = path_expression_of(regex).groups
    groups = {str(number): f"{{{number}}}" if number <= count else "" for number in range(1, 10)}
    return substituted(_checked(directive, target), groups)


def _checked(directive: Directive, target: str) -> str:
    """Return `target`, unless it has a brace that a route would take for a placeholder."""
    if has_literal_brace(target):
        raise UnsupportedError(directive, "expected no braces in a path or URL")
    return target


def address_refusals(directives: Iterable[Directive]) -> Iterator[Options]:
    """Yield the refusals for a list of `allow` and `deny`, of which the first match decides."""
    rules = [(each.name == "allow", _network_of(each)) for each in directives]
    allowed: list[str] = []
    denied: list[str] = []
    for is_allowed, network in (*rules, (True, "all")):
        exception = {"not_from": Networks(allowed)} if allowed else {}
        if not is_allowed and network == "all":
            yield {**exception, "refuse": 403}
            return
        if is_allowed and denied:
            yield {"from": Networks(denied), **exception, "refuse": 403}
            denied = []
        if network == "all":
            return
        (allowed if is_allowed else denied).append(network)


def _network_of(directive: Directive) -> str:
    if directive.words == ("all",):
        return "all"
    try:
        (text,) = directive.words
        return normalise_network(text)
    except ValueError:
        raise UnsupportedError(directive, "expected an IP address, a network or `all`") from None
