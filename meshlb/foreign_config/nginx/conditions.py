"""Converts conditions of nginx into those of routes: `if`, `map`, `geo`, and names of servers.

`if ($request_method = POST)` becomes a test of `method`. Variables that are constant for a
listener, such as `$scheme`, are evaluated during the import.

A test that routes cannot express becomes an `unknown` criterion, which may or may not hold. Each
condition is worked out twice: as routes approximate it, and *strictly*, where it is unknown for all
requests for which that approximation may be wrong. Access rules follow the strict one.

`Variables` evaluates a server symbolically: `assign` follows each `set`, and `condition_of`
converts an `if`. After `set $a 0; if ($request_method = POST) { set $a 1; }`, the `Values` of `$a`
are `[(method is POST, "1"), (ALWAYS, "0")]`. A later `if ($a)` thus becomes "method is POST".
`routing.criteria` defines conditions and their cases.
"""

import contextlib
import copy
import ipaddress
import re
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from fnmatch import fnmatchcase
from functools import partial
from itertools import groupby
from operator import itemgetter
from typing import Final, NamedTuple
from urllib.parse import quote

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

WORK_MAX: Final = 5_000_000
SNIPPET_WORK_MAX: Final = 20_000
"""The most values and cases that are combined for a server, and for a snippet, which a node reads
while it serves. After that, all conditions are unknown."""

STEPS_MAX: Final = 10
TEXT_CHARACTERS_MAX: Final = 4_096
"""The longest chain of maps, and the longest value of a variable. Beyond them it is unknown."""

METHODS: Final = (
    *("CONNECT", "COPY", "DELETE", "GET", "HEAD", "LOCK", "MKCOL", "MOVE", "OPTIONS", "PATCH"),
    *("POST", "PROPFIND", "PROPPATCH", "PUT", "TRACE", "UNLOCK"),
)
"""The methods that nginx knows. An expression may match some of them without naming them."""

_ANY_CASE: Final = "=*"
_HOST_PATTERN: Final = "hostnames"
"""The operators by which a `map` compares its keys, in addition to those of `if`."""

_OTHER: Final = "\0"
"""Stands for all methods that are not named."""

_METHOD: Final = re.compile(r"\b[A-Z][A-Z_-]*\b", re.ASCII)
_VARIABLE: Final = re.compile(r"\$(?:\{(\w+)\}|(\d|\w+))")
_OPTION_OF_VARIABLE: Final = {"http": "header", "cookie": "cookie", "arg": "query"}
"""The option of a route that tests the same as a variable, by the variable's prefix."""

_HOSTS: Final = ("host", "http_host", "server_name", "ssl_server_name")
_PATHS: Final = ("request_uri", "uri")
ADDRESSES: Final = ("binary_remote_addr", "realip_remote_addr", "remote_addr")
"""Variables that have the address of the client."""

_describes_request = re.compile(
    r"args|is_args|query_string|(?:document_|request_)?uri|request(?:_filename|_method)?|\d|-\w"
    r"|(?:http_)?host|(?:ssl_)?server_\w+|(?:arg|cookie|http)_\w+"
).fullmatch
_is_of_module = re.compile(r"geoip|invalid_referer|jwt_|secure_link").match
_names_client = re.compile(r"cookie|geo|invalid_referer|jwt|remote_|secure_link|ssl_client").search
names_login: Final = re.compile(
    r"(?i)auth(?!or\b)|block|denied|forbid|key\b|log-?in|passw|role|secret|sess|sign.?in|sso\b|token"
    r"|user(?!_agent)|\b40[13]\b"
).search
"""Finds a word that suggests that a variable or an address is about access."""

_ANY_REST: Final = re.compile(r"(?:\.\*|\(\.\*\))\$?\Z")
_may_match_query = re.compile(r"^(?!\^)|(?<!\\)\.[*+{]|\[\^|\\[DSW]|\[[^]]*\?").search
_is_about_spelling = re.compile(r"\\\?|%|//|\\\.\\\.").search
_lists_words = re.compile(r"\^?(?:\((?:\?:)?)?\w{3,}(?:\|\w{3,})*\)?\$?").fullmatch

Values = Sequence[tuple[Condition, str]]
"""A variable's (condition, text) pairs. The first match applies; the last pair always matches."""


class IfCondition(NamedTuple):
    """A condition as routes approximate it, and strictly."""

    routed: Condition
    strict: Condition

    def within(self, other: Condition) -> "IfCondition":
        """Return the condition that `other` holds as well."""
        return IfCondition(all_of([other, self.routed]), all_of([other, self.strict]))


def unknown(variable: str, test: str = "") -> Condition:
    """Return the condition for a `test` of a variable that routes cannot express."""
    return one_of([Criterion("unknown", test, variable)])


def certain(condition: Condition) -> Condition:
    """Return the cases of a condition that depend on nothing unknown."""
    return tuple(case for case in condition if all(each.option != "unknown" for each in case))


def possible(condition: Condition) -> Condition:
    """Return the requests for which a condition may hold."""
    return any_of((frozenset(e for e in case if e.option != "unknown"),) for case in condition)


def is_per_client(condition: Condition, *, surely: bool = False) -> bool:
    """Return whether a condition may depend on who the client is, or `surely` does."""
    return any(
        each.option.startswith(("from", "certificate"))
        or names_login(each.name.replace("-", "_"))
        or (each.option == "unknown" and not (surely or _describes_request(each.name)))
        or (surely and _names_client(each.name if each.option == "unknown" else each.option))
        for case in condition
        for each in case
    )


def escaped(path: str) -> str:
    """Return a path as routes spell it; nginx compares the decoded path."""
    return re.sub(r"[^!-~]|[*?#%]", lambda letter: quote(letter[0]), path)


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
    if re.fullmatch(r"\[[0-9a-f:.]+\]", name):
        return [name]
    if name.startswith("."):
        return [name[1:], f"**{name}"]
    if name == "_" or not re.fullmatch(r"(?:\*\.)?[\w-]+(?:\.[\w-]+)*(?:\.\*)?", name, re.ASCII):
        return []
    return [f"*{name}" if name.startswith("*") else name]


def host_criterion(host: str) -> Criterion:
    """Return the criterion for one of the `host_patterns`."""
    is_expression = host.startswith("~")
    return Criterion("host_regex", host.lstrip("~*")) if is_expression else Criterion("host", host)


def lookup_order(host: str) -> tuple[int, int]:
    """Return a sort key for the order in which nginx tries server names.

    Exact names come first, then `*.name`, then `name.*` (each longest first), then expressions.
    """
    if host.startswith("~"):
        return 3, 0
    if "*" not in host:
        return 0, 0
    if "*" not in host.lstrip("*"):
        return 1, -len(host)
    return 2, -len(host)


def written_in(block: Directive) -> Iterator[str]:
    """Yield the variables that modules and named groups set in a block, except in its servers."""
    for each in block.block or ():
        names = re.findall(r"\(\?P?[<'](\w+)", each.text)
        if each.name in ("keyval", "num_map", "split_clients"):
            names += each.words[1:2]
        elif each.name.endswith("_set") or each.name == "js_var":
            names.append(each.value)
        elif block.name == "geoip2":
            names.append(each.name)
        yield from (name.lstrip("$").lower() for name in names)
        if each.name != "server":
            yield from written_in(each)


class Variables:
    """The variables of a request on its way through a server, as far as routes can test them."""

    def __init__(
        self,
        http: Directive,
        known: Mapping[str, str],
        hidden: Container[str] = (),
        work: int = WORK_MAX,
        written: Container[str] = (),
    ) -> None:
        """Read the blocks `map` and `geo`.

        `known` has the variables with the same value for all requests, and `hidden` those for which
        meshlb sees another value than nginx did. Modules or regex captures may overwrite those in
        `written`, so their strict value is unknown. `work` is the budget; see `WORK_MAX`.
        """
        self._maps = {
            each.words[-1].lstrip("$").lower(): each
            for each in http.all("geo", "map")
            if each.words
        }
        self._hidden = hidden
        self._written = written
        self._cached: dict[str, Values] = {}
        """The values of each `map` at its first use, which nginx keeps if its source changes."""
        self._texts: dict[str, frozenset[str]] = {}
        """The possible texts of each variable that only conditional `set`s define, including ""."""
        self._work_left = [work]  # All branches share it.
        # The key is (the variable's name, whether these are its strict values).
        self._assigned: dict[tuple[str, bool], Values] = {
            (name, strictly): [(ALWAYS, known[name])]
            for name in known
            for strictly in (False, True)
        }
        if version := known.get("ssl_protocol"):
            older = unknown("ssl_protocol"), "TLSv1.2"
            self._assigned["ssl_protocol", True] = [older, (ALWAYS, version)]

    def branch(self, hidden: Container[str]) -> "Variables":
        """Return a copy for the requests of one location."""
        other = copy.copy(self)
        other._assigned = dict(self._assigned)
        other._texts = dict(self._texts)
        other._hidden = hidden
        other._cached = dict(self._cached)
        return other

    def assign(self, name: str, text: str, where: IfCondition) -> None:
        """Do what `set` does, for the requests that meet `where`."""
        name = name.strip("${}").lower()
        has_value = name in self._maps or _describes_request(name) or _is_of_module(name)
        if where.strict == ALWAYS:
            self._texts.pop(name, None)
        elif name in self._texts or not (has_value or (name, True) in self._assigned):
            self._texts[name] = self._texts.get(name, frozenset([""])) | {text}
        for strictly, condition in ((False, where.routed), (True, where.strict)):
            try:
                new = [(all_of([condition, at]), each) for at, each in self._values(text, strictly)]
                if condition != ALWAYS and (has_value or (name, strictly) in self._assigned):
                    new += self._values(f"${name}", strictly)
                elif condition != ALWAYS:
                    new.append((ALWAYS, ""))
            except TooManyCasesError:
                new = [(ALWAYS, "${unknown}")]
            self._assigned[name, strictly] = new

    def constants(self) -> dict[str, str]:
        """Return the variables that have the same text for all requests."""
        single = (
            (name, values[0]) for (name, strictly), values in self._assigned.items() if not strictly
        )
        return {name: text for name, (where, text) in single if where == ALWAYS and "$" not in text}

    def condition_of(self, test: Directive) -> IfCondition:
        """Return the condition of an `if`."""
        words = [*test.words] or [""]
        words[:1] = filter(None, [words[0].removeprefix("(")])
        words[-1:] = filter(None, ["".join(words[-1:]).removesuffix(")")])
        text, operator, value = (*words, "", "", "")[:3]
        found = [unknown(text.lstrip("!$"), test.text)] * 2
        for name in filter(_names_client, re.findall(r"\$\{?(\w+)", operator + value)):
            found = [unknown(name, test.text)] * 2  # As in `-f /banned/$remote_addr`.
        if _VARIABLE.fullmatch(text) and re.fullmatch(r"(?:!?(?:=|~\*?))?", operator):
            for strictly in (False, True):
                with contextlib.suppress(TooManyCasesError, ExpressionError):
                    if not self._is_set_elsewhere(text, operator, value):
                        found[strictly] = self._test(text, operator, value, strictly)
        return IfCondition(*found)

    def may_read_raw_path(self, lines: Iterable[Directive]) -> bool:
        """Return whether one of these lines, or any map, reads `$request_uri`."""
        readers = (*lines, *self._maps.values())
        return any("request_uri" in word.lower() for each in readers for word in each.words)

    def _is_set_elsewhere(self, variable: str, operator: str, value: str) -> bool:
        """Return whether no `set` can pass a test, so that a module or an unseen `map` must."""
        texts = self._texts.get(variable.strip("${}").lower(), frozenset())
        self._spend(len(texts))
        return bool(texts) and not any(
            "$" in each or _holds(operator.lstrip("!"), value, each) != ("!" in operator)
            for each in texts
        )

    def values_of(self, text: str, *, strictly: bool = False) -> Values:
        """Return what a text may become; only variables of nginx itself are left in it."""
        try:
            found = self._values(text, strictly)
        except TooManyCasesError:
            return [(ALWAYS, text)]
        return [(where, re.sub(r"\$\{(\w+)\}(?!\w)", r"$\1", value)) for where, value in found]

    def _spend(self, work: int) -> None:
        self._work_left[0] -= work
        if self._work_left[0] < 0:
            raise TooManyCasesError

    def _values(self, text: str, strictly: bool, steps: int = 0) -> Values:
        """Expand the variables in `text`, in all combinations; `steps` is the depth of maps."""
        found: Values = [(ALWAYS, "")]
        for piece in filter(None, re.split(r"(\$\{\w+\}|\$\d|\$\w+)", text)):
            values: Values = [(ALWAYS, piece)]
            if _VARIABLE.fullmatch(piece):
                name = piece.strip("${}").replace("document_uri", "uri")
                values = self._resolve(name.lower(), strictly, steps) or [(ALWAYS, f"${{{name}}}")]
            self._spend(len(found) * len(values))
            if len(found) * len(values) > CASES_MAX + 1:
                raise TooManyCasesError
            pairs = ((all_of([a, b]), prefix + rest) for a, prefix in found for b, rest in values)
            found = [each for each in pairs if each[0]]
            if any(len(value) > TEXT_CHARACTERS_MAX for _, value in found):
                raise TooManyCasesError
        return found

    def _resolve(self, name: str, strictly: bool, steps: int) -> Values | None:
        """Return the values of a variable; None if only the running nginx knows them."""
        if strictly and name in self._written:
            return None
        if name not in self._maps or (name, strictly) in self._assigned:
            return self._assigned.get((name, strictly))
        values = [*self._map_values(self._maps[name], strictly, steps + 1), (ALWAYS, "")]
        values = values[: [where for where, _ in values].index(ALWAYS) + 1]
        return None if strictly and self._cached.setdefault(name, values) != values else values

    def _map_values(
        self, block: Directive, strictly: bool, steps: int
    ) -> Iterator[tuple[Condition, str]]:
        """Yield the values of a `geo` or a `map`."""
        if steps > STEPS_MAX:
            raise TooManyCasesError
        source = block.value if block.words[1:] else "$remote_addr"
        if block.name == "geo":
            is_plain = all(network(name) or name == "default" for name in block.names)
            is_hidden = strictly and source[1:] in self._hidden
            if is_hidden or not is_plain or source[1:] not in ADDRESSES[1:]:
                yield ALWAYS, "${geo}"
            for value, lines in _networks(block):
                yield addresses(name for name, _ in lines) or NEVER, value
            return
        if block.last("include"):
            yield unknown(source[1:], block.text), "${0}"
        for operator, key, text in _entries(block):
            where = self._test(source, operator, key, strictly, steps) if operator else ALWAYS
            if operator.startswith("~") and self._test("", operator, key, strictly) == ALWAYS:
                # nginx tries no expression on an empty value.
                where = all_of([where, self._test(source, "!=", "", strictly, steps)])
            for condition, value in self._values(text, strictly, steps):
                yield all_of([where, condition]), value

    def _test(
        self, text: str, operator: str, value: str, strictly: bool, steps: int = 0
    ) -> Condition:
        """Return the condition that a text with variables passes a test."""
        if operator in ("=", "!=") and "$" in value:
            (_, value), *others = self._values(value, strictly, steps)
            if others or "$" in value:
                return all_of(
                    unknown(e.strip("${}"), text + operator + value) for e in (text, value)
                )
        found = NEVER
        for where, actual in reversed(self._values(text, strictly, steps)):
            passes = self._passes(actual, operator.removeprefix("!"), value, strictly)
            passes = negated(passes) if operator.startswith("!") else passes
            if passes != ALWAYS and found != NEVER:
                self._spend(sum(map(len, where)) * sum(map(len, found)))
                found = all_of([negated(where), found])
            found = any_of([all_of([where, passes]), found])
            if len(found) > CASES_MAX:
                raise TooManyCasesError
        return found

    def _passes(self, actual: str, operator: str, value: str, strictly: bool) -> Condition:
        """Return the condition that `actual`, one expanded text, passes a test against `value`."""
        names = [braced or bare for braced, bare in _VARIABLE.findall(actual)] or ["0"]
        undecided = all_of(unknown(name, f"{actual} {operator} {value}") for name in names)
        kind, _, rest = names[0].partition("_")
        name = f"{kind}_{rest}" if kind in ("arg", "cookie") else names[0].lower()
        try:
            if "$" not in actual:
                return ALWAYS if _holds(operator, value, actual) else NEVER
            found = _comparison(name, operator, value) if _VARIABLE.fullmatch(actual) else None
            if strictly and actual == "${http_host}" and operator != _HOST_PATTERN:
                found = _field("header", "Host", operator, value)
        except ExpressionError:
            return undecided
        if found is None or (strictly and name in self._hidden):
            return undecided
        return _strict_comparison(found, undecided, name, operator, value) if strictly else found


def _strict_comparison(
    found: Condition, undecided: Condition, name: str, operator: str, value: str
) -> Condition:
    """Make a comparison unknown for the requests in which nginx may have read something else.

    `found` is the comparison as routes make it, and `undecided` is the same test as an unknown.
    """
    is_expression = operator.startswith("~")
    unusual = NEVER
    if name.startswith("arg_") or name == "ssl_server_name":
        return undecided  # nginx takes the first parameter, in either case, and does not decode it.
    if name == "request_uri":
        pattern = _ANY_REST.sub("", value)
        if not is_expression or "$" in pattern:  # It does not match if there is a query.
            found = all_of([found, unknown(name)])
        alternatives = re.sub(r"\([^()]*\)", "", pattern).split("|")
        if is_expression and any(map(_may_match_query, (pattern, *alternatives))):
            return any_of([found, undecided])
    elif name.startswith("cookie_"):  # nginx takes the first cookie, in either case.
        cookie = name.removeprefix("cookie_")
        odd = [
            f"(?i:{cookie[:n]}){each.swapcase()}(?i:{cookie[n + 1 :]}) *="
            for n, each in enumerate(cookie)
            if each.isalpha()
        ]
        odd.append(f"{cookie} *(?:;|$|=.*[;,] *{cookie} *=)")
        unusual = one_of([Criterion("header_regex", f"(?:^|[;,] *)(?:{'|'.join(odd)})", "Cookie")])
    elif name == "request_method" and is_expression and not _lists_words(value):
        unusual = negated(_methods(lambda method: method != _OTHER, value))
    elif name == "http_host" and operator == _HOST_PATTERN:
        unusual = one_of([Criterion("header_regex", ":", "Host")])
    elif name == "host" and operator == "~" and re.search(r"(?<![\\?])[A-Z]", value):
        return all_of([found, undecided])
    return any_of([all_of([found, negated(unusual)]), all_of([unusual, undecided])])


def _holds(operator: str, value: str, actual: str) -> bool:
    """Return whether a test holds for a variable with the value `actual`."""
    if not operator:
        return actual not in ("", "0")
    if operator.startswith("~"):
        return is_found(value, actual, ignores_case="*" in operator)
    if operator == _HOST_PATTERN:
        return fnmatchcase(actual.lower(), value)
    return actual == value if operator == "=" else actual.lower() == value.lower()


def _methods(is_taken: Callable[[str], bool], text: str) -> Condition:
    """Return the condition for the methods that a test accepts, including those that it names."""
    methods = sorted({*METHODS, *_METHOD.findall(text.upper())})
    taken = tuple(filter(is_taken, methods))
    if not is_taken(_OTHER):
        return one_of([Criterion("method", taken)]) if taken else NEVER
    others = tuple(each for each in methods if each not in taken)
    return negated(one_of([Criterion("method", others)])) if others else ALWAYS


def _comparison(name: str, operator: str, value: str) -> Condition | None:
    """Return the condition that a variable has a value; without an `operator`, any value."""
    is_expression = operator.startswith("~")
    ignores_case = "*" in operator
    if name in _HOSTS:
        if is_expression or not operator:
            return hosts_of(value or ".")
        host = value.lower() if ignores_case else value
        is_host = operator == _HOST_PATTERN or (host_patterns(host) == [host] and "*" not in host)
        return one_of([Criterion("host", host)]) if is_host else None
    if operator == _HOST_PATTERN:
        return None
    if name == "request_method":
        return _methods(partial(_holds, operator, value), value)
    if name in _PATHS:
        pattern = value if is_expression else _anchored(value)
        if not operator or (name == "request_uri" and _is_about_spelling(pattern)):
            return None
        if not is_expression and value[:1] != "/":
            return NEVER
        if operator == "=":
            return one_of([Criterion("path", escaped(value), is_exact=True)])
        return paths_of(pattern, ignores_case=ignores_case)
    if name in ADDRESSES[1:] and operator.startswith("="):  # nginx compares texts, not networks.
        is_address = network(value) and "/" not in value
        return addresses([value]) if is_address else NEVER
    if name in OF_NGINX:
        if operator.startswith("="):
            return equal_to(OF_NGINX[name], value, ignores_case=ignores_case)
        return matching(OF_NGINX[name], value or ".", ignores_case=ignores_case)
    kind, _, rest = name.partition("_")
    if kind not in _OPTION_OF_VARIABLE or not rest:
        return None
    rest = rest.replace("_", "-").title() if kind == "http" else rest
    return _field(_OPTION_OF_VARIABLE[kind], rest, operator, value)


def _field(option: str, name: str, operator: str, value: str) -> Condition | None:
    """Return the condition for a test of a header, a cookie or a parameter."""
    if operator == _ANY_CASE and value and "*" not in value and value.isprintable():
        return one_of([Criterion(option, value, name)])
    if operator.startswith("=") and not value:
        return negated(one_of([Criterion(f"{option}_regex", ".", name)]))
    pattern = value if operator.startswith("~") else _anchored(value) if operator else "[^0]|.."
    found = values_of(option, name, pattern, ignores_case="*" in operator)
    if found and is_found(pattern, ""):  # For nginx, a missing value is empty.
        return any_of([found, negated(one_of([Criterion(option, "*", name)]))])
    return found


def _anchored(text: str) -> str:
    return "^" + re.sub(r"[\\.+*?()|\[\]{}^$]", r"\\\g<0>", text) + "$"


def _entries(block: Directive) -> Iterator[tuple[str, str, str]]:
    """Yield (operator, key, result) for each line of a `map`, in nginx's order.

    The line `~^/api 1;` gives `("~", "^/api", "1")`, and `default 0;` gives `("", "", "0")`.
    """
    lines = [(each.name, each.value) for each in block.block or () if each.words]
    hosts = []
    for name, value in lines:
        if name in ("default", "include") or name.startswith("~"):
            continue
        if block.last("hostnames") and (name.startswith(".") or "*" in name):
            hosts += [(_HOST_PATTERN, each, value) for each in host_patterns(name)]
        else:
            yield _ANY_CASE, name.removeprefix("\\"), value
    yield from sorted(hosts, key=lambda each: lookup_order(each[1]))
    for name, value in lines:
        if name.startswith("~"):
            yield "~*" if name.startswith("~*") else "~", name[1:].removeprefix("*"), value
    yield from (("", "", value) for name, value in lines if name == "default")


def _networks(block: Directive) -> Iterator[tuple[str, Iterable[tuple[str, str]]]]:
    """Return a `geo`'s lines, longest prefix first, grouped into runs with the same value.

    If two lines name the same network, the later one is in force.
    """

    def prefix_length(line: tuple[str, str]) -> int:
        known = network(line[0])
        return 0 if known is None else ipaddress.ip_network(known).prefixlen

    lines = [(each.name, each.value) for each in block.block or ()]
    lines = [(name if name != "default" else ALL, value) for name, value in reversed(lines)]
    return groupby(sorted(lines, key=prefix_length, reverse=True), itemgetter(1))


def addresses(networks: Iterable[str]) -> Condition | None:
    """Return the condition for clients with these addresses; None if one is not a network."""
    names = [*networks]
    if ALL in names:
        return ALWAYS
    found = [network(each) for each in names]
    known = tuple(sorted({each for each in found if each is not None}))
    return one_of([Criterion("from", known)]) if None not in found and known else None
