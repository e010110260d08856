"""Converts conditions of nginx into those of routes: `if`, `map`, `geo`, and names of servers.

`if ($request_method = POST)` becomes a test of `method`. Variables that are constant for a
listener, such as `$scheme`, are evaluated during the import.
"""

import ipaddress
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from itertools import groupby
from operator import itemgetter
from typing import Final

from meshlb.core.expressions import ExpressionError
from meshlb.foreign_config.nginx.syntax import Directive
from meshlb.foreign_config.routing.client_certificates import OF_NGINX, equal_to, matching
from meshlb.foreign_config.routing.criteria import (
    ALL,
    ALWAYS,
    NEVER,
    Condition,
    Criterion,
    TooManyCasesError,
    all_of,
    any_of,
    negated,
    network,
    one_of,
)
from meshlb.foreign_config.routing.expressions import hosts_of, is_found, paths_of, values_of

CASES_MAX: Final = 1_000
"""The most routes for one `if`, which may list hundreds of bots. With more it becomes a note."""

METHODS: Final = (
    *("CONNECT", "COPY", "DELETE", "GET", "HEAD", "LOCK", "MKCOL", "MOVE", "OPTIONS", "PATCH"),
    *("POST", "PROPFIND", "PROPPATCH", "PUT", "TRACE", "UNLOCK"),
)
"""The methods that nginx knows. An expression may match some of them without naming them."""

_OTHER: Final = "\0"
"""Stands for all methods that are not named."""

_METHOD: Final = re.compile(r"\b[A-Z][A-Z_-]*\b", re.ASCII)
_TEST: Final = re.compile(
    r"\(?\s*\$\{?(?P<name>\w+)\}?(?:\s*(?P<operator>!?(?:=|~\*?))\s*(?P<value>.*?))?\s*\)?",
    re.DOTALL,
)
_OPTION_OF_VARIABLE: Final = {"http": "header", "cookie": "cookie", "arg": "query"}
"""The option of a route that tests the same as a variable, by the variable's prefix."""

_HOSTS: Final = ("host", "http_host", "server_name", "ssl_server_name")
_PATHS: Final = ("document_uri", "request_uri", "uri")
ADDRESSES: Final = ("binary_remote_addr", "realip_remote_addr", "remote_addr")
"""Variables that have the address of the client."""

TELLS_WHO: Final = re.compile(
    r"\$?\{?(?:(?:binary_|realip_)?remote_(?:addr|user)|ssl_client_\w+|http_authorization|invalid_referer|"
    r"jwt_\w+|geoip\w*|cookie_\w+|http_cookie|"
    r"(?:http_x|arg)_\w*(?:auth|key|secret|token|user)\w*)\b"
)

_IS_SECRET: Final = re.compile(r"auth|key|pass|secret|sess|token|user(?!_agent)")


def known_at(port: int, *, has_tls: bool) -> dict[str, str]:
    """Return the variables that have the same value for all requests of a listener."""
    return {
        "https": "on" if has_tls else "",
        "scheme": "https" if has_tls else "http",
        "server_port": str(port),
        "ssl_protocol": "TLSv1.3" if has_tls else "",
    }


def host_patterns(name: str) -> list[str]:
    """Return the hosts of a route for a `server_name`; empty if it names none.

    An expression keeps its `~`; see `host_criterion`.
    """
    if name.startswith("~"):
        return [name] if hosts_of(name.lstrip("~*")) else []
    name = name.lower()
    if name.startswith("."):
        return [name[1:], f"**{name}"]
    if name == "_" or not re.fullmatch(r"(?:\*\.)?[\w-]+(?:\.[\w-]+)*(?:\.\*)?", name, re.ASCII):
        return []
    return [f"*{name}" if name.startswith("*") else name]


def host_criterion(host: str) -> Criterion:
    """Return the criterion for one of the `host_patterns`."""
    is_expression = host.startswith("~")
    return Criterion("host_regex", host.lstrip("~*")) if is_expression else Criterion("host", host)


class Variables:
    """The variables of an `http` block, as far as they depend on what routes can test."""

    def __init__(self, http: Directive) -> None:
        """Read the blocks `map` and `geo`."""
        self._made = {
            each.words[-1].lstrip("$"): each for each in http.all("geo", "map") if each.words
        }

    def condition_of(self, test: Directive, known: Mapping[str, str]) -> Condition | None:
        """Return the condition of an `if`; None if routes cannot express it.

        `known` has the variables with the same value for all requests.
        """
        match = _TEST.fullmatch(" ".join(test.words))
        if match is None:
            return None
        value = (match["value"] or "").strip("\"' ")
        try:
            found = self._where(match["name"], match["operator"] or "", value, known)
        except TooManyCasesError:
            return None
        return found if found is None or len(found) <= CASES_MAX else None

    def values_of(
        self, name: str, known: Mapping[str, str]
    ) -> Sequence[tuple[Condition, str]] | None:
        """Return the values of a variable and their conditions; the first that holds decides.

        None if routes cannot express one of the conditions.
        """
        made = self._made.get(name)
        if made is None:
            return None
        source = made.words[0].strip("${}")
        if made.name == "geo":
            if made.words[1:] and source not in ADDRESSES:
                return None
            found = [
                (addresses(name for name, _ in lines), value) for value, lines in _networks(made)
            ]
        else:
            found = [
                (self._where(source, *key, known) if key else ALWAYS, value)
                for key, value in _entries(made, has_methods=source == "request_method")
            ]
        known_ones = [(where, value) for where, value in found if where is not None]
        return [*known_ones, (ALWAYS, "")] if len(known_ones) == len(found) else None

    def tells_who(self, text: str) -> bool:
        """Return whether the variables in `text` depend on who the client is."""
        names = re.findall(r"\$\{?(\w+)", text)
        made = (self._made[each] for each in names if each in self._made)
        return TELLS_WHO.search(text) is not None or any(
            each.name == "geo" or self.tells_who(each.words[0]) for each in made
        )

    def _where(
        self, name: str, operator: str, value: str, known: Mapping[str, str]
    ) -> Condition | None:
        try:
            return self._condition_on(name, operator, value, known)
        except ExpressionError:
            return None

    def _condition_on(
        self, name: str, operator: str, value: str, known: Mapping[str, str]
    ) -> Condition | None:
        if name in known:
            return ALWAYS if _holds(operator, value, known[name]) else NEVER
        if (values := self.values_of(name, known)) is not None:
            found: Condition = NEVER
            for where, result in reversed(values):
                if _holds(operator, value, result):
                    found = any_of([where, found])
                elif found != NEVER:
                    found = all_of([negated(where), found])
            return found
        if name == "request_method":
            return _methods(partial(_holds, operator, value), value)
        compared = _comparison(name, operator.removeprefix("!"), value)
        return negated(compared) if compared is not None and operator.startswith("!") else compared


def _holds(operator: str, value: str, actual: str) -> bool:
    """Return whether a test holds for a variable with the value `actual`."""
    if not operator:
        return actual not in ("", "0")
    if operator.endswith("="):
        found = actual == value
    else:
        found = is_found(value, actual, ignores_case="*" in operator)
    return found != operator.startswith("!")


def _methods(is_taken: Callable[[str], bool], text: str) -> Condition:
    """Return the condition for the methods that a test accepts, including those that it names."""
    methods = sorted({*METHODS, *_METHOD.findall(text)})
    taken = tuple(filter(is_taken, methods))
    if not is_taken(_OTHER):
        return one_of([Criterion("method", taken)]) if taken else NEVER
    others = tuple(each for each in methods if each not in taken)
    return negated(one_of([Criterion("method", others)])) if others else ALWAYS


def _comparison(name: str, operator: str, value: str) -> Condition | None:
    """Return the condition that a variable has a value; without an `operator`, any value."""
    if name in _HOSTS:
        if operator == "=":
            return one_of(map(host_criterion, host_patterns(value))) or None
        return hosts_of(value) if operator else None
    if name in _PATHS:
        if operator == "=":
            return one_of([Criterion("path", value, is_exact=True)]) if value[:1] == "/" else None
        reads_query = name == "request_uri" and "\\?" in value
        return (
            paths_of(value, ignores_case="*" in operator) if operator and not reads_query else None
        )
    if name in ADDRESSES:
        return addresses([value]) if operator == "=" else None
    if name in OF_NGINX:
        if operator == "=":
            return equal_to(OF_NGINX[name], value)
        return matching(OF_NGINX[name], value or ".", ignores_case="*" in operator)
    kind, _, rest = name.partition("_")
    if kind not in _OPTION_OF_VARIABLE or not rest:
        return None
    if operator == "=" and value and _IS_SECRET.search(rest):
        return None  # Routes ignore case, and would also accept other spellings of the secret.
    rest = rest.replace("_", "-").title() if kind == "http" else rest
    option = _OPTION_OF_VARIABLE[kind]
    is_missing = negated(one_of([Criterion(option, "*", rest)]))
    if operator.startswith("~"):
        found = values_of(option, rest, value, ignores_case="*" in operator)
        # For nginx, a missing value is empty.
        return any_of([found, is_missing]) if found and is_found(value, "") else found
    text = value if operator else "*"
    if "*" in text[1:-1] or not text.isprintable():
        return None
    return one_of([Criterion(option, text, rest)]) if text else is_missing


def _entries(made: Directive, *, has_methods: bool) -> Iterator[tuple[tuple[str, str] | None, str]]:
    """Yield ((operator, pattern), result) for each line of a `map`, in nginx's order.

    The line `~^/api 1;` gives `(("~", "^/api"), "1")`, and `default 0;` gives `(None, "0")`.
    """
    lines = [(each.name, each.value) for each in made.block or ()]
    for name, value in lines:
        if name not in ("default", "hostnames", "volatile") and not name.startswith("~"):
            text = name.removeprefix("\\")
            yield ("=", text.upper() if has_methods else text), value
    for name, value in lines:
        if name.startswith("~"):
            yield ("~*" if name.startswith("~*") else "~", name.lstrip("~*")), value
    yield from ((None, value) for name, value in lines if name == "default")


def _networks(made: Directive) -> Iterator[tuple[str, Iterable[tuple[str, str]]]]:
    """Return a `geo`'s lines, longest prefix first, grouped into runs with the same value."""

    def addresses_left_out(line: tuple[str, str]) -> int:
        known = network(line[0])
        return -1 if known is None else ipaddress.ip_network(known).prefixlen

    lines = [(each.name, each.value) for each in made.block or ()]
    lines = [(name if name != "default" else ALL, value) for name, value in lines]
    return groupby(sorted(lines, key=addresses_left_out, reverse=True), itemgetter(1))


def addresses(networks: Iterable[str]) -> Condition | None:
    """Return the condition for clients with these addresses; None if one is not a network."""
    names = [*networks]
    if ALL in names:
        return ALWAYS
    found = [network(each) for each in names]
    known = tuple(sorted({each for each in found if each is not None}))
    return one_of([Criterion("from", known)]) if None not in found and known else None
