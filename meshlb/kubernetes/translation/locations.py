"""Matches and orders the paths of a host as ingress-nginx does.

The path type `ImplementationSpecific` is treated as `Prefix`. If one Ingress of a host has
`use-regex` or `rewrite-target`, all paths of that host are regular expressions that ignore case,
and the longest one is tried first.
"""

import re
from collections.abc import Iterator, Mapping
from typing import Any, Final, NamedTuple
from urllib.parse import quote

from meshlb.config.schema import RouteSettings
from meshlb.core.expressions import ExpressionError, path_expression_of
from meshlb.core.protocols.http import path_patterns
from meshlb.kubernetes.translation.objects import Options, RejectedError, schema_error
from meshlb.kubernetes.translation.policy import redirect_to

EXACT: Final = "Exact"
PREFIX: Final = "Prefix"
IMPLEMENTATION_SPECIFIC: Final = "ImplementationSpecific"

ALL_PATHS_REGEXES: Final = ("/.*", "/(.*)")
"""The usual regexes for all paths."""

URL_SCHEMES: Final = ("http://", "https://")
"""The beginnings of a `rewrite-target` that redirects."""

PATH_CHARACTERS_MAX: Final = 1_024
"""The longest path that a route accepts. An Ingress with a longer one is rejected."""

_UNESCAPED_CHARACTERS: Final = "!\"$%&'()*+,/:;<=@[\\]^`{|}"
"""The characters that `plain_match` does not percent-encode, besides letters, digits and `_.-~`."""
_LITERAL_PREFIX: Final = re.compile(r"/(?:[\w/-](?![*?{]))*", re.ASCII)
"""Matches the literal start of a regex, without a character that `*`, `?` or `{` makes optional."""
_GROUP_REFERENCE: Final = re.compile(r"\$([1-9])")


class IngressPath(NamedTuple):
    """A path in a rule of an Ingress.

    Attributes:
        text: the path as it is written.
        kind: its `pathType`.
    """

    text: str
    kind: str
    backend: Mapping[str, Any]


def paths_in(spec: Mapping[str, Any]) -> Iterator[IngressPath]:
    """Yield the paths of all rules."""
    for rule in spec["rules"]:
        for entry in rule.get("http", {}).get("paths", ()):
            yield IngressPath(
                entry.get("path") or "/",
                entry.get("pathType", IMPLEMENTATION_SPECIFIC),
                entry["backend"],
            )


def wider_hosts(host: str) -> set[str]:
    """Return the wildcard and the default host, which also match the requests for `host`."""
    return {"", f"*.{host.partition('.')[2]}"} - {host}


def plain_match(path: IngressPath) -> Options:
    """Return the route options that match a path on a host without regular expressions.

    They are empty for the root prefix, which matches all requests.
    """
    text = quote(path.text, safe=_UNESCAPED_CHARACTERS)
    if path.kind == EXACT:
        match: Options = {"path": text, "exact": True}
    elif not text.rstrip("/"):
        return {}
    elif text in ALL_PATHS_REGEXES:
        # These mean all paths even without `use-regex`.
        return {"path": "/*"}
    else:
        match = {"path": text if "*" in text else text.rstrip("/")}
    if fault := schema_error(RouteSettings, "path", match["path"]):
        raise RejectedError(f"path {path.text}", fault)
    return match


def regex_match(path: IngressPath, *, wants_regex: bool) -> Options:
    """Return the route options that match a path on a host with regular expressions.

    Args:
        wants_regex: whether the path's own Ingress asks for regular expressions. If not, a path
            that is an invalid expression is taken literally, so that another Ingress cannot get it
            rejected by turning them on.
    """
    if path.text == "/":
        return plain_match(path)
    if len(path.text) > PATH_CHARACTERS_MAX:
        raise RejectedError(f"path {path.text}", f"is longer than {PATH_CHARACTERS_MAX} characters")
    expression = f"(?i)^{path.text}"
    try:
        path_expression_of(expression)
    except ExpressionError as error:
        if wants_regex:
            raise RejectedError(f"path {path.text}", str(error)) from None
        expression = f"(?i)^{re.escape(path.text)}"
    return {"path_regex": expression}


def literal_prefix(text: str) -> str:
    """Return the literal prefix of a path expression, valid or not: `/api/` for `/api/(.*)`."""
    if has_outer_alternative(text):  # It may match paths with any prefix.
        return "/"
    prefix = _LITERAL_PREFIX.match(text)
    # The prefix is cut so that it stays short enough for the `path` of a route.
    return prefix[0][: PATH_CHARACTERS_MAX // 2] if prefix else "/"


def has_outer_alternative(text: str) -> bool:
    """Return whether an expression has a `|` outside of all parentheses, as `/a|/b` has."""
    depth = 0
    is_escaped = False
    is_in_class = False
    for character in text[:PATH_CHARACTERS_MAX]:
        if is_escaped or character == "\\":
            is_escaped = not is_escaped
        elif is_in_class or character == "[":
            is_in_class = character != "]"
        elif character in "()":
            depth += 1 if character == "(" else -1
        elif character == "|" and depth <= 0:
            return True
    return False


def rewrite_options(target: str, match: Options) -> Options:
    """Return the route options for `rewrite-target`: a `rewrite`, or a redirect if it is a URL.

    `match` has the options that match the path, whose regex groups `$1` to `$9` refer to.
    """
    group_count = path_expression_of(match["path_regex"]).groups if "path_regex" in match else 0
    # A redirect that appends the request's path captures it as group 1, before the path's own.
    shift = 1 if "$request_uri" in target else 0
    # nginx's `$1` becomes meshlb's `{1}`, or nothing if there is no such group.
    template = _GROUP_REFERENCE.sub(
        lambda group: f"{{{int(group[1]) + shift}}}" if int(group[1]) <= group_count else "", target
    )

    # A brace in the annotation itself would be mistaken for one of meshlb's placeholders.
    if "{" not in target and target.startswith(URL_SCHEMES):
        if "{10}" in template:  # The shifted `$9`; a redirect's placeholders end at `{9}`.
            advice = "expected only $1 to $8 in a URL with $request_uri; use fewer groups"
            raise RejectedError("rewrite-target", advice, target)
        # As in nginx, the request's query is appended unless the URL ends in `?`.
        if template.endswith("?"):
            template = template.removesuffix("?")
        elif "$request_uri" not in template and "$is_args$args" not in template:
            template += "$is_args$args"
        redirect = redirect_to("rewrite-target", template, has_groups=True)
        return {**redirect, "redirect_status": 302}

    template = template if template.startswith(("/", "{")) else f"/{template}"
    if "{" in target or "$" in template or schema_error(RouteSettings, "rewrite", template):
        # Without the rewrite, clients would reach paths of the pods that it has hidden.
        advice = "expected a path with no other variables than $1 to $9"
        raise RejectedError("rewrite-target", advice, target)
    return {"rewrite": template}


def path_sort_key(
    path_text: str, match: Options, *, has_regex_paths: bool
) -> tuple[bool, int, str]:
    """Return a path's sort key. The greatest is tried first: exact paths, then long ones."""
    is_exact = bool(match.get("exact"))
    if has_regex_paths:
        return is_exact, len(path_text), path_text
    return is_exact, len(match.get("path", "")), ""


def matches(match: Options, path: str) -> bool:
    """Return whether the options of `plain_match` or `regex_match` match a requested path."""
    if "path_regex" in match:
        return bool(path_expression_of(match["path_regex"]).matches(path.encode()))
    route_path = match.get("path", "")
    if match.get("exact"):
        return bool(path == route_path)
    if path_patterns.is_pattern(route_path):
        return path_patterns.matches(path_patterns.pieces_of(route_path.encode()), path.encode())
    if route_path.endswith("*"):
        return path.startswith(route_path.removesuffix("*"))
    return f"{path}/".startswith(f"{route_path}/")
