"""The paths of a host, as ingress-nginx matches and orders them.

`ImplementationSpecific` is `Prefix`. If one object of a host has `use-regex` or rewrites, all paths
of that host are regular expressions that ignore case, and the longest one is tried first.
"""

import re
from collections.abc import Iterator, Mapping
from typing import Any, Final, NamedTuple
from urllib.parse import quote

from meshlb.config.schema import RouteSettings
from meshlb.core.expressions import ExpressionError, path_expression_of
from meshlb.kubernetes.translation.objects import Options, RejectedError, fault_of
from meshlb.kubernetes.translation.policy import redirect_to

EXACT: Final = "Exact"
PREFIX: Final = "Prefix"
UNSPECIFIED: Final = "ImplementationSpecific"
WILDCARDS: Final = "Wildcards"
"""The type that `meshlb import` gives a path of a cloud's load balancer, such as `/api/*`."""

PATH_CHARACTERS_MAX: Final = 1_024
"""The longest path; a route accepts no longer one. An object with a longer one is rejected."""

_UNESCAPED: Final = "!\"$%&'()*+,/:;<=@[\\]^`{|}"
_PLAIN_BEGINNING: Final = re.compile(r"/(?:[\w/-](?![*?{]))*", re.ASCII)
_GROUP: Final = re.compile(r"\$([1-9])")


class IngressPath(NamedTuple):
    """A path of a rule."""

    text: str
    kind: str
    backend: Mapping[str, Any]


def paths_in(spec: Mapping[str, Any]) -> Iterator[IngressPath]:
    """Yield the paths of all rules."""
    for rule in spec["rules"]:
        for each in rule.get("http", {}).get("paths", ()):
            yield IngressPath(
                each.get("path") or "/", each.get("pathType", UNSPECIFIED), each["backend"]
            )


def plain_match(path: IngressPath) -> Options:
    """Return the options that match a path on a host without regular expressions."""
    text = quote(path.text, safe=_UNESCAPED)
    if path.kind == EXACT:
        match: Options = {"path": text, "exact": True}
    elif not text.rstrip("/") or (text, path.kind) == ("/*", WILDCARDS):
        return {}
    elif text in ("/.*", "/(.*)"):
        return {"path": "/*"}
    else:
        match = {"path": text if "*" in text else text.rstrip("/")}
    if fault := fault_of(RouteSettings, "path", match["path"]):
        raise RejectedError(f"path {path.text}", fault)
    return match


def regex_match(path: IngressPath, *, is_meant: bool) -> Options:
    """Return the options that match a path on a host with regular expressions.

    Args:
        is_meant: the path's own object asks for expressions. Otherwise a path that is not a valid
            expression is taken literally, so that another object cannot have it rejected.
    """
    if path.text == "/":
        return plain_match(path)
    if len(path.text) > PATH_CHARACTERS_MAX:
        raise RejectedError(f"path {path.text}", f"is longer than {PATH_CHARACTERS_MAX} characters")
    expression = f"(?i)^{path.text}"
    try:
        path_expression_of(expression)
    except ExpressionError as error:
        if is_meant:
            raise RejectedError(f"path {path.text}", str(error)) from None
        expression = f"(?i)^{re.escape(path.text)}"
    return {"path_regex": expression}


def plain_beginning(text: str) -> str:
    """Return the literal prefix of a path expression, valid or not: `/api/` for `/api/(.*)`."""
    depth = 0
    is_escaped = False
    is_in_class = False
    for letter in text[:PATH_CHARACTERS_MAX]:
        if is_escaped or letter == "\\":
            is_escaped = not is_escaped
        elif is_in_class or letter == "[":
            is_in_class = letter != "]"
        elif letter in "()":
            depth += 1 if letter == "(" else -1
        elif letter == "|" and depth <= 0:
            return "/"
    beginning = _PLAIN_BEGINNING.match(text)
    return beginning[0][: PATH_CHARACTERS_MAX // 2] if beginning else "/"


def rewriting(target: str, match: Options) -> Options:
    """Return the options for `rewrite-target` at a path: `rewrite`, or for a URL a redirect."""
    groups = path_expression_of(match["path_regex"]).groups if "path_regex" in match else 0
    filled = _GROUP.sub(lambda group: f"{{{group[1]}}}" if int(group[1]) <= groups else "", target)
    if "{" not in target and target.startswith(("http://", "https://")):
        has_path = "/" in filled.partition("://")[2]
        ending = "$is_args$args" if has_path and not {*"$?"} & {*filled} else ""
        return {**redirect_to("rewrite-target", filled + ending), "redirect_status": 302}
    filled = filled if filled.startswith(("/", "{")) else f"/{filled}"
    if "{" in target or "$" in filled or fault_of(RouteSettings, "rewrite", filled):
        # Without the rewrite, clients would reach paths of the pods that it has hidden.
        advice = "expected a path with no other variables than $1 to $9"
        raise RejectedError("rewrite-target", advice, target)
    return {"rewrite": filled}


def order_of(text: str, match: Options, *, has_expressions: bool) -> tuple[bool, int, str]:
    """Return a key by which the paths of a host are tried in descending order."""
    is_exact = bool(match.get("exact"))
    if has_expressions:
        return is_exact, len(text), text
    return is_exact, len(match.get("path", "")), ""


def matches(match: Options, path: str) -> bool:
    """Return whether the options of `plain_match` or `regex_match` match a requested path."""
    if "path_regex" in match:
        return bool(path_expression_of(match["path_regex"]).matches(path.encode()))
    text = match.get("path", "")
    if match.get("exact"):
        return bool(path == text)
    return (
        path.startswith(text.partition("*")[0])
        if "*" in text
        else f"{path}/".startswith(f"{text}/")
    )
