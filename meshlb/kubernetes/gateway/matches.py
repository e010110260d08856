"""Translates one of the `matches` of a rule into the conditions of a route, and its precedence.

A condition that cannot be translated is widened, so that the rule's error response gets the
requests which it was meant for. Must not know hosts, filters or other rules.

Paths are compared after dot segments and repeated slashes are resolved. Repeated header fields are
joined by a comma and a space. Any value of a repeated query parameter may match. An expression must
match the whole path or value. Such paths are tried after exact ones and before prefixes, the
longest one first.
"""

import re
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import field
from typing import Any, Final

from meshlb.core.protocols.http.paths import compared_path
from meshlb.kubernetes.gateway.objects import Fault
from meshlb.kubernetes.gateway.values import (
    UnsupportedError,
    accepted,
    fields_of,
    named_values,
    unexpected,
)
from meshlb.kubernetes.translation.objects import Options
from meshlb.records import dataclass

Precedence = tuple[int, ...]
"""The sort key of a match; the lowest is tried first."""

_EXACT, _EXPRESSION, _PREFIX = range(3)

_REGULAR: Final = "RegularExpression"

_plain_beginning = re.compile(r"\^?(/(?:[\w/~-](?![*?{])){0,1000})", re.ASCII).match
_is_grpc_name = re.compile(r"(?!\.+$)[\w.]*", re.ASCII).fullmatch  # `..` would leave its path.
_special = re.compile(r"[\\.+*?()|\[\]{}^$]")


@dataclass(slots=True)
class Match:
    """The requests that a match selects.

    Attributes:
        place: the route options that match the path, such as `{"path": "/a", "exact": True}`.
        conditions: all other options.
        prefix: its `PathPrefix` without a final slash; None if it has another type.
        rank: the part of the precedence that depends on `place`.
        fault: why it is wider than the object asks for.
    """

    place: Options = field(default_factory=lambda: {"path": "/"})
    conditions: Options = field(default_factory=dict)
    prefix: str | None = None
    rank: tuple[int, int] = (_PREFIX, 0)
    fault: Fault | None = None

    @property
    def precedence(self) -> Precedence:
        """The rank by path, then by method, and by the numbers of fields and parameters."""
        options = "method", "header_regex", "query_regex"
        return (*self.rank, *[-len(self.conditions.get(each, ())) for each in options])


def match_of(raw: Any, where: str, *, is_grpc: bool) -> Match:
    """Translate a match. An invalid part sets `Match.fault` and does not raise."""
    match = Match()
    with _widening(match):
        own: dict[str, type] = {"method": dict}
        if not is_grpc:
            own = {"path": dict, "method": str, "queryParams": list}
        fields_of(raw, where, headers=list, **own)
    if not isinstance(raw, dict):
        return match
    with _widening(match):
        if is_grpc:
            _add_call(match, raw.get("method", {}), f"{where}.method")
        else:
            _add_path(match, raw.get("path", {}), f"{where}.path")
    if "method" in raw and not is_grpc:
        with _widening(match):
            match.conditions["method"] = [accepted("method", raw["method"], f"{where}.method")]
    for key, option in (("headers", "header_regex"), ("queryParams", "query_regex")):
        if isinstance(raw.get(key), list):
            with _widening(match):
                _add_values(match, option, raw[key], f"{where}.{key}")
    return match


def outranks_patterns(precedence: Precedence) -> bool:
    """Return whether a match is for an exact path, or names a gRPC service or method."""
    return precedence[0] <= _EXACT


def below(prefix: str) -> Options:
    """Return options that match the paths below `prefix`, and capture the rest as `{1}`."""
    if "*" in prefix:
        return {"path_regex": f"^{_literal(prefix)}/(.*)"}
    return {"path": f"{prefix}/*"}


@contextmanager
def _widening(match: Match) -> Iterator[None]:
    try:
        yield
    except UnsupportedError as error:
        match.fault = match.fault or error.fault


def _add_path(match: Match, path: Any, where: str) -> None:
    text = path.get("value", "/") if isinstance(path, dict) else ""
    if plain := _plain_beginning(str(text)):  # The fallback match if the path is invalid.
        match.place, match.rank = {"path": f"{plain[1]}*"}, (_PREFIX, -len(plain[1].rstrip("/")))
    kind = fields_of(path, where, type=str, value=str).get("type", "PathPrefix")
    if kind == _REGULAR:
        whole = _anchored(accepted("path_regex", text, where))
        match.place = {"path_regex": accepted("path_regex", whole, where)}
        match.rank = _EXPRESSION, -len(text)
        return
    if kind not in ("Exact", "PathPrefix"):
        raise unexpected(where, f"Exact, PathPrefix or {_REGULAR}", kind)
    if not text.startswith("/"):
        raise unexpected(where, "a path that begins with `/`", text)
    text = accepted("path", compared_path(text.encode(errors="replace")).decode(), where)
    if kind == "Exact":
        match.place = {"path": text, "exact": True}
        match.rank = (_EXACT, 0)
        return
    prefix = match.prefix = text.rstrip("/")
    match.place = {"path_regex": f"^{_literal(prefix)}(?:/|$)"} if "*" in text else {"path": text}
    match.rank = _PREFIX, -len(prefix)


def _add_call(match: Match, raw: object, where: str) -> None:
    call = fields_of(raw, where, type=str, service=str, method=str)
    kind = call.get("type", "Exact")
    service = call.get("service", "")
    method = call.get("method", "")
    if kind == "Exact":
        service = service.removeprefix(".")  # A fully qualified name, in Protocol Buffers.
    if service and _is_grpc_name(service):
        match.place = {"path": accepted("path", f"/{service}", where)}
        match.rank = -len(service), 0
    if kind == _REGULAR or (kind == "Exact" and method and not service):
        parts = (
            f"(?:{accepted('path_regex', each, where).removeprefix('^').removesuffix('$')})"
            for each in (service or "[^/]+", _expression(kind, method, where) or "[^/]+")
        )
        match.place = {"path_regex": accepted("path_regex", f"^/{'/'.join(parts)}$", where)}
    elif kind != "Exact":
        raise unexpected(where, f"Exact or {_REGULAR}", kind)
    elif not (_is_grpc_name(service) and _is_grpc_name(method)):
        raise unexpected(where, "names of letters, digits, `_` and `.`", f"{service}/{method}")
    elif method:
        match.place = {"path": accepted("path", f"/{service}/{method}", where), "exact": True}
    if service or method:  # A match for all calls must not outrank the paths of HTTPRoutes.
        match.rank = -len(service), -len(method)


def _add_values(match: Match, option: str, entries: list[Any], where: str) -> None:
    """Add conditions as expressions, because a route's patterns ignore case and have stars."""
    for entry in named_values(entries, where, heeds_case=option == "query_regex", type=str):
        with _widening(match):
            name = entry["name"]
            any_value = accepted(option, {name: ""}, where)
            values = match.conditions[option] = match.conditions.get(option, {}) | any_value
            text = _expression(entry.get("type", "Exact"), entry["value"], where)
            if entry.get("type") == _REGULAR:  # Parentheses could make `a)|(b` valid.
                accepted(option, {name: text}, where)
            values.update(accepted(option, {name: _anchored(text)}, where))


def _expression(kind: str, text: str, where: str) -> str:
    if kind not in ("Exact", _REGULAR):
        raise unexpected(where, f"Exact or {_REGULAR}", kind)
    return _literal(text) if kind == "Exact" else text


def _literal(text: str) -> str:
    return _special.sub(r"\\\g<0>", text)


def _anchored(text: str) -> str:
    """Anchor an expression at both ends. Avoid a group, so routes can filter by literal prefix."""
    if "|" in text or "(?" in text or r"\Q" in text or re.match(r"\^[*+?{]", text):
        return f"^(?:{text})$"
    return f"^{text.removeprefix('^')}$"
