"""Converts `return` and `rewrite` of nginx into the redirects and fixed answers of routes."""

import re
from collections.abc import Sequence
from typing import Final

from meshlb.foreign_config.draft import Options, fits, fixed_answer, refusal
from meshlb.foreign_config.nginx.syntax import Directive
from meshlb.foreign_config.routing.criteria import ALWAYS, Condition, Criterion, joined
from meshlb.foreign_config.routing.expressions import PathExpression, path_expression

_CODES: Final = {
    "permanent": 301,
    "redirect": 302,
    "301": 301,
    "302": 302,
    "303": 303,
    "307": 307,
    "308": 308,
}
_ANY_PATH: Final = re.compile(
    r"\^?/?|\^?/?\??(?:\.\*|\((?:\?P?<(?P<name>\w+)>)?/?\??\.\*\))\$?", re.ASCII
)
"""Matches the patterns of a `rewrite` for all requests; the group may name the path."""

_ELSEWHERE: Final = re.compile(r"https?://|\$scheme")
_SITE: Final = re.compile(r"(https?://[^/?]+)?(.*)", re.DOTALL)
_BY_TLS: Final = re.compile(r"https://(?:www\.)?\$(?:\{?http_)?(?:host|server_name)")
_SAME_PATH: Final = re.compile(r"/?\$(?:request_uri|uri(?:\$is_args\$args|\?\$args)?)\??")
_QUERY: Final = re.compile(r"(?:\$is_args|[?&])\$(?:args|query_string)\Z")
_HOST_NAME: Final = re.compile(r"[\w-]+(?:\.[\w-]+)*", re.ASCII)


def is_error(directive: Directive) -> bool:
    """Return whether a directive is a `return` with an error."""
    code = directive.value
    return directive.name == "return" and re.fullmatch(r"[45]\d\d", code, re.ASCII) is not None


def redirects(rewrite: Directive) -> bool:
    """Return whether a `rewrite` redirects clients."""
    is_at_once = rewrite.words[-1:] in (("permanent",), ("redirect",))
    return is_at_once or _ELSEWHERE.match("".join(rewrite.words[1:2])) is not None


def is_for_tls(directive: Directive) -> bool:
    """Return whether a directive redirects clients to the same site over TLS."""
    return any(_BY_TLS.match(word) for word in directive.words)


def may_lead_back(target: str, where: Condition, scheme: str) -> bool:
    """Return whether a request of `where` may be at the `redirect` of its route already."""
    match = re.fullmatch(rf"(?:{scheme}://([^/:]+)[:\d]*)?(/[^?{{]*)?(?:\?.*|{{query}})?", target)
    if match is None:
        return False
    there = [Criterion("path", match[2], is_exact=True)] if match[2] else []
    if match[1] and "{" not in match[1]:
        there.append(Criterion("host", match[1].lower()))
    return any(joined(case, frozenset(there)) is not None for case in where)


def answers_of(
    directive: Directive,
    scheme: str,
    names: Sequence[str] = (),
    *,
    kind: str = "",
    groups: PathExpression | None = None,
) -> Sequence[tuple[Condition, Options]]:
    """Return the answers of a `return` or `rewrite` with their conditions.

    Empty if routes cannot answer so. `scheme` is that of the listener, `names` are those of the
    server, and `kind` is the media type of a text. `groups` is the expression to which `$1` refers.
    """
    if directive.name == "rewrite":
        return _rewritten(directive, scheme, names)
    code, url = (*directive.words, "", "")[:2]
    if len(directive.words) == 1 and ":" in code:
        code, url = "302", code
    if code in _CODES:
        return _redirected(ALWAYS, url, code, scheme, names, groups)
    is_fixed = "$" not in url and bool(url or not is_error(directive))
    if is_fixed and (answer := fixed_answer(code, url, kind)) is not None:
        return [(ALWAYS, {"answer": answer})]
    return [(ALWAYS, refusal(int(code)))] if is_error(directive) else []


def _rewritten(
    directive: Directive, scheme: str, names: Sequence[str]
) -> Sequence[tuple[Condition, Options]]:
    pattern, url, code = (*directive.words, "", "", "")[:3]
    code = code if code in _CODES else "redirect"
    if (match := _ANY_PATH.fullmatch(pattern)) is not None:
        whole = re.sub(rf"/?\$\{{?(?:1|{match['name']})\b\}}?", "$request_uri", url)
        if found := _redirected(ALWAYS, _with_query(whole), code, scheme, names):
            return found
    expression = path_expression(pattern)
    if expression is None:
        return []
    return _redirected(expression.where, _with_query(url), code, scheme, names, expression)


def _with_query(url: str) -> str:
    """Return the address of a `rewrite` with the query, which nginx appends automatically."""
    return (
        url.removesuffix("?")
        if url.endswith("?") or "$request_uri" in url
        else f"{url}$is_args$args"
    )


def _redirected(
    where: Condition,
    url: str,
    code: str,
    scheme: str,
    names: Sequence[str],
    groups: PathExpression | None = None,
) -> Sequence[tuple[Condition, Options]]:
    target = target_of(url if groups is None else groups.filled(url), scheme, names)
    if target is None:
        return []
    options: Options = {"redirect": target, "redirect_status": _CODES[code]}
    return [(where, options if groups is None else groups.with_groups(options))]


def target_of(url: str, scheme: str, names: Sequence[str] = ()) -> str | None:
    """Return the `redirect` of a route for an address of nginx; None if a route cannot have it."""
    url = re.sub(r"\$\{(\w+)\}", r"$\1", url).replace("$scheme", scheme)
    if names and _HOST_NAME.fullmatch(names[0]) and names[0] != "_":
        url = url.replace("$server_name", names[0])
    url = re.sub(r"\$(?:http_)?host(?::\$server_port)?\b|\$server_name\b", "{host}", url)
    match = _SITE.fullmatch(url)
    assert match is not None
    site = match[1] or ""
    rest = match[2]
    if "$" in site:
        site, _, more = site.partition("$")
        rest = f"${more}{rest}"
    if site and _SAME_PATH.fullmatch(rest):
        target = site
    else:
        query = "{query}" if _QUERY.search(rest) else ""
        target = site + (_QUERY.sub("", rest) or "/") + query
    is_good = "$" not in target and fits("listener.*.routes.*.redirect", target)
    return target if is_good else None
