"""Translates one of a rule's `matches` into the conditions and the precedence of a meshlb route.

A rule with a match that cannot be translated answers 500. That match is widened instead of dropped,
so that the error reaches all requests which the rule was meant for. For example, the unsupported
expression `/admin/(?!open).*` becomes `/admin/.*`. This module must not depend on hosts, filters or
other rules.

Paths are compared after dot segments and repeated slashes are resolved. Repeated header fields are
joined by a comma and a space. Any value of a repeated query parameter may match. A regular
expression must match the whole path or value. Paths with an expression are tried after exact paths
and before prefixes, the longest one first.
"""

import re
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import field
from typing import Any, Final

from meshlb.core.protocols.http.paths import compared_path
from meshlb.kubernetes.gateway.objects import Fault
from meshlb.kubernetes.gateway.values import (
    UnsupportedError,
    name_value_entries,
    unexpected_value,
    validate_fields,
    validate_option,
)
from meshlb.kubernetes.translation.locations import has_outer_alternative
from meshlb.kubernetes.translation.objects import Options
from meshlb.records import dataclass

Precedence = tuple[int, ...]
"""The sort key of a match; the lowest is tried first."""

# The types of path matches, in their order of precedence.
_EXACT, _REGEX, _PREFIX = range(3)

_REGEX_TYPE: Final = "RegularExpression"

# Captures the literal start of a path or an expression, up to a character that may be optional.
_match_literal_prefix = re.compile(r"\^?(/(?:[\w/~-](?![*?{])){0,1000})", re.ASCII).match
# A name of only dots is refused: as a path segment, `..` would lead to another path.
_is_grpc_name = re.compile(r"(?!\.+$)[\w.]*", re.ASCII).fullmatch
_is_flags = re.compile(r"\(\?[a-zA-Z-]*\)").fullmatch
# A quoted text, an escape, a class, flags, the start of a group, or any other character.
_regex_token = re.compile(
    r"\\Q.*?(?:\\E|\Z)|\\[pP]\{[^}]*\}|\\.|\[\^?\]?(?:\[:\^?\w+:\]|\\.|[^]])*\]"
    r"|\(\?(?:[a-zA-Z-]*[:)]|P?<\w+>|<?[=!])|.",
    re.DOTALL,
)
_regex_metacharacter = re.compile(r"[\\.+*?()|\[\]{}^$]")


@dataclass(slots=True)
class Match:
    """The translation of a match: the route options that select its requests.

    Attributes:
        path_options: the options that match the path, such as `{"path": "/a", "exact": True}`.
        conditions: the options that match the method, the headers and the query.
        prefix: its `PathPrefix` without a trailing slash; None if the path has another type.
        path_rank: the part of the precedence that depends on the path. It is (type of the path
            match, negated length), or for gRPC the negated lengths of the service and of the
            method.
        fault: why the match had to be widened; None if it was translated exactly.
    """

    path_options: Options = field(default_factory=lambda: {"path": "/"})
    conditions: Options = field(default_factory=dict)
    prefix: str | None = None
    path_rank: tuple[int, int] = (_PREFIX, 0)
    fault: Fault | None = None

    @property
    def precedence(self) -> Precedence:
        """The sort key: first the path, then the method, then headers, then query parameters.

        The numbers of conditions are negated, so that a match with more of them comes first.
        """
        options = "method", "header_regex", "query_regex"
        return (*self.path_rank, *[-len(self.conditions.get(option, ())) for option in options])


def translate_match(raw: Any, field_path: str, *, is_grpc: bool) -> Match:
    """Translate a match. An invalid part sets `Match.fault` and does not raise."""
    match = Match()
    with _widen_on_error(match):
        route_kind_fields: dict[str, type] = {"method": dict}
        if not is_grpc:
            route_kind_fields = {"path": dict, "method": str, "queryParams": list}
        validate_fields(raw, field_path, headers=list, **route_kind_fields)
    if not isinstance(raw, dict):
        return match

    # Each part is translated separately, so that an invalid one leaves the others in force.
    with _widen_on_error(match):
        if is_grpc:
            _add_grpc_method(match, raw.get("method", {}), f"{field_path}.method")
        else:
            _add_path(match, raw.get("path", {}), f"{field_path}.path")
    if "method" in raw and not is_grpc:
        with _widen_on_error(match):
            match.conditions["method"] = [
                validate_option("method", raw["method"], f"{field_path}.method")
            ]
    for key, option in (("headers", "header_regex"), ("queryParams", "query_regex")):
        if isinstance(raw.get(key), list):
            with _widen_on_error(match):
                _add_value_conditions(match, option, raw[key], f"{field_path}.{key}")
    return match


def is_exact_or_grpc_match(precedence: Precedence) -> bool:
    """Return whether a match is for an exact path, or names a gRPC service or method."""
    # A gRPC match that names either begins with a negated length, which is never above `_EXACT`.
    return precedence[0] <= _EXACT


def match_below(prefix: str) -> Options:
    """Return options that match the paths below `prefix`, and capture the rest as `{1}`."""
    if "*" in prefix:
        return {"path_regex": f"^{_escape_regex(prefix)}/(.*)"}
    return {"path": f"{prefix}/*"}


@contextmanager
def _widen_on_error(match: Match) -> Iterator[None]:
    """Record an `UnsupportedError` as the fault of `match`, which keeps its conditions so far."""
    try:
        yield
    except UnsupportedError as error:
        match.fault = match.fault or error.fault


def _add_path(match: Match, path: Any, field_path: str) -> None:
    """Translate the `path` of an HTTPRoute's match into `match`."""
    text = path.get("value", "/") if isinstance(path, dict) else ""
    # Begin with the path's literal start as a prefix. That stays in force if a check below fails.
    literal = _match_literal_prefix(str(text))
    if literal and not has_outer_alternative(str(text)):
        match.path_options = {"path": f"{literal[1]}*"}
        match.path_rank = (_PREFIX, -len(literal[1].rstrip("/")))
    if isinstance(path, dict) and path.get("type") == _REGEX_TYPE:
        match.path_rank = _REGEX, -len(str(text))  # A widened match keeps its precedence.

    match_type = validate_fields(path, field_path, type=str, value=str).get("type", "PathPrefix")
    if match_type == _REGEX_TYPE:
        with suppress(UnsupportedError):  # This is narrower than the literal start.
            widened = validate_option("path_regex", _without_lookarounds(text), field_path)
            match.path_options = {
                "path_regex": validate_option("path_regex", _anchored(widened), field_path)
            }
        anchored = _anchored(validate_option("path_regex", text, field_path))
        match.path_options = {"path_regex": validate_option("path_regex", anchored, field_path)}
        return
    if match_type not in ("Exact", "PathPrefix"):
        raise unexpected_value(field_path, f"Exact, PathPrefix or {_REGEX_TYPE}", match_type)
    if not text.startswith("/"):
        raise unexpected_value(field_path, "a path that begins with `/`", text)

    # Normalise the path in the same way as the paths of requests.
    text = validate_option(
        "path", compared_path(text.encode(errors="replace")).decode(), field_path
    )
    if match_type == "Exact":
        match.path_options = {"path": text, "exact": True}
        match.path_rank = (_EXACT, 0)
        return

    prefix = match.prefix = text.rstrip("/")
    # In the option `path` a `*` is a wildcard, so a literal one needs a regular expression.
    match.path_options = (
        {"path_regex": f"^{_escape_regex(prefix)}(?:/|$)"} if "*" in text else {"path": text}
    )
    match.path_rank = _PREFIX, -len(prefix)


def _without_lookarounds(regex: str) -> str:
    """Return an expression without its `(?!…)` and the like, so that it matches no fewer texts."""
    kept = []
    depth = 0
    for token in _regex_token.findall(regex):
        if not depth and token not in ("(?=", "(?!", "(?<=", "(?<!"):
            kept.append(token)
        elif token.startswith("(") and not _is_flags(token):
            depth += 1
        elif token == ")":
            depth -= 1
            if not depth:
                kept.append("(?:)")  # A quantifier must not pass to the token before.
    return regex if depth else "".join(kept)


def _add_grpc_method(match: Match, raw: object, field_path: str) -> None:
    """Translate the `method` of a GRPCRoute's match into a match for the path `/SERVICE/METHOD`."""
    method_match = validate_fields(raw, field_path, type=str, service=str, method=str)
    match_type = method_match.get("type", "Exact")
    service = method_match.get("service", "")
    method = method_match.get("method", "")
    if match_type == "Exact":
        service = service.removeprefix(".")  # Protocol Buffers start a qualified name with a dot.
    # Begin with all methods of the service. That stays in force if a check below fails.
    if service and _is_grpc_name(service):
        match.path_options = {"path": validate_option("path", f"/{service}", field_path)}
    if service or method:  # A match for all calls must not outrank the paths of HTTPRoutes.
        match.path_rank = -len(service), -len(method)

    # A method without a service needs an expression too, in which any service matches.
    if match_type == _REGEX_TYPE or (match_type == "Exact" and method and not service):
        patterns = service or "[^/]+", _as_regex(match_type, method, field_path) or "[^/]+"
        validated = (validate_option("path_regex", pattern, field_path) for pattern in patterns)
        segments = (f"(?:{_without_anchors(pattern, field_path)})" for pattern in validated)
        match.path_options = {
            "path_regex": validate_option("path_regex", f"^/{'/'.join(segments)}$", field_path)
        }
    elif match_type != "Exact":
        raise unexpected_value(field_path, f"Exact or {_REGEX_TYPE}", match_type)
    elif not (_is_grpc_name(service) and _is_grpc_name(method)):
        raise unexpected_value(
            field_path, "names of letters, digits, `_` and `.`", f"{service}/{method}"
        )
    elif method:
        match.path_options = {
            "path": validate_option("path", f"/{service}/{method}", field_path),
            "exact": True,
        }


def _without_anchors(regex: str, field_path: str) -> str:
    """Return an expression for a whole name without its anchors, to be part of one for the path."""
    tokens = _regex_token.findall(regex)
    tokens = _drop_leading(tokens, ("^", r"\A"), opening="(", closing=")")
    tokens = _drop_leading(tokens[::-1], ("$", r"\z"), opening=")", closing="(")[::-1]
    if not {"^", r"\A", "$", r"\z"}.isdisjoint(tokens):
        raise unexpected_value(field_path, "anchors only at the ends of a name", regex)
    return "".join(tokens)


def _drop_leading(
    tokens: list[str], anchors: tuple[str, ...], *, opening: str, closing: str
) -> list[str]:
    """Return the tokens of a valid expression without the `anchors` that no text can precede."""
    kept = []
    is_first = True
    groups_are_first = [True]
    for token in tokens:
        if token in anchors and is_first:
            continue
        kept.append(token)
        if _is_flags(token):
            continue
        if token.startswith(opening):
            groups_are_first.append(is_first)
        elif token == "|":
            is_first = groups_are_first[-1]
        else:
            is_first = False
            if token.startswith(closing):
                groups_are_first.pop()
    return kept


def _add_value_conditions(match: Match, option: str, entries: list[Any], field_path: str) -> None:
    """Add the `headers` or `queryParams` of a match to its condition `option`.

    Even exact values become regular expressions, because meshlb's simple patterns ignore case and
    treat `*` as a wildcard.
    """
    for entry in name_value_entries(
        entries, field_path, is_case_sensitive=option == "query_regex", type=str
    ):
        with _widen_on_error(match):
            name = entry["name"]
            # Begin with a condition that any value meets. It stays if the value is invalid.
            any_value = validate_option(option, {name: ""}, field_path)
            regexes = match.conditions[option] = match.conditions.get(option, {}) | any_value
            regex = _as_regex(entry.get("type", "Exact"), entry["value"], field_path)
            if entry.get("type") == _REGEX_TYPE:
                # Validate it as it is, too: the group of `_anchored` would make `a)|(b` valid.
                validate_option(option, {name: regex}, field_path)
            regexes.update(validate_option(option, {name: _anchored(regex)}, field_path))


def _as_regex(match_type: str, text: str, field_path: str) -> str:
    if match_type not in ("Exact", _REGEX_TYPE):
        raise unexpected_value(field_path, f"Exact or {_REGEX_TYPE}", match_type)
    return _escape_regex(text) if match_type == "Exact" else text


def _escape_regex(text: str) -> str:
    return _regex_metacharacter.sub(r"\\\g<0>", text)


def _anchored(text: str) -> str:
    """Anchor a regular expression at both ends.

    It is wrapped in a group only if the anchors might otherwise not apply to all of it. Without a
    group, routing can rule out requests by the expression's literal prefix.
    """
    if "|" in text or "(?" in text or r"\Q" in text or re.match(r"\^[*+?{]", text):
        return f"^(?:{text})$"
    return f"^{text.removeprefix('^')}$"
