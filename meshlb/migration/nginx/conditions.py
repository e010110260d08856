"""Converts conditions of nginx into those of routes: `if`, `map`, `geo`, and names of servers.

`if ($request_method = POST)` becomes a test of `method`. Variables that are constant for a
listener, such as `$scheme`, are evaluated during the import. A `Condition` is an OR of cases, and a
case is an AND of criteria (see `routing.criteria`).

A test that routes cannot express becomes an `unknown` criterion, which may or may not hold. Each
condition is worked out in two forms. The approximate form is the closest that routes can test. The
strict form is unknown for all requests for which that approximation may be wrong. Access rules
follow the strict form.

`Variables` evaluates a server symbolically: `assign` follows each `set`, and `condition_of`
converts an `if`. After `set $a 0; if ($request_method = POST) { set $a 1; }`, the values of `$a`
are `[(method is POST, "1"), (ALWAYS, "0")]`. A later `if ($a)` thus becomes "method is POST".
"""

import contextlib
import copy
import ipaddress
import re
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from fnmatch import fnmatchcase
from functools import partial
from itertools import groupby, product
from operator import itemgetter
from typing import Final, NamedTuple
from urllib.parse import quote

from meshlb.core.expressions import ExpressionError
from meshlb.foreign_syntax.nginx.parser import Directive
from meshlb.foreign_syntax.nginx.request_parts import CLIENT_ADDRESS_VARIABLES
from meshlb.foreign_syntax.nginx.templates import (
    Variable,
    literal_prefix,
    pieces_of,
    sole_variable,
    substituted,
    variables_in,
)
from meshlb.migration.routing.client_certificates import (
    FIELD_BY_NGINX_VARIABLE,
    certificate_field_equals,
    certificate_field_matches,
)
from meshlb.migration.routing.criteria import (
    ALL_ADDRESSES,
    ALWAYS,
    NEVER,
    Condition,
    Criterion,
    TooManyCasesError,
    all_of,
    any_of,
    negated,
    one_of,
    parse_network,
)
from meshlb.migration.routing.expressions import (
    host_regex_condition,
    path_regex_condition,
    regex_matches_value,
    value_regex_condition,
)

CASES_MAX: Final = 1_000
"""The most values that `set`s give a variable, and the most criteria of an `if` whose values
exclude one another. Beyond the limit, tests of that variable are unknown.
"""

MAP_ENTRIES_MAX: Final = 20_000
"""The most lines of a `map`, which may list thousands of redirects. A longer one is unknown."""

PATHS_MAX: Final = 6
"""The most paths that `rewrite`s can give a request. With more, its path is unknown."""

WORK_MAX: Final = 5_000_000
"""The most values and cases that are combined for a server; after that, conditions are unknown."""

MAP_DEPTH_MAX: Final = 10
TEXT_CHARACTERS_MAX: Final = 4_096
"""The longest chain of maps, and the longest value of a variable. A variable that exceeds either
limit is unknown.
"""

HEADER_WORDS_MAX: Final = 5
"""The most words in a header's name for which routes test all spellings with underscores."""

METHODS: Final = (
    *("CONNECT", "COPY", "DELETE", "GET", "HEAD", "LOCK", "MKCOL", "MOVE", "OPTIONS", "PATCH"),
    *("POST", "PROPFIND", "PROPPATCH", "PUT", "TRACE", "UNLOCK"),
)
"""The methods that nginx knows. A regex may match some of them without naming them."""

_EQUALS_IGNORING_CASE: Final = "=*"
_MATCHES_WILDCARD_HOST: Final = "hostnames"
"""Made-up operators for how a `map` compares its keys, in addition to the operators of `if`:
equality that ignores case, and a match of a wildcard host name.
"""

_UNLISTED_METHOD: Final = "\0"
"""A stand-in for any method that is neither in `METHODS` nor named in a test."""

_METHOD: Final = re.compile(r"\b[A-Z][A-Z_-]*\b", re.ASCII)
_OPTION_OF_VARIABLE: Final = {"http": "header", "cookie": "cookie", "arg": "query"}
"""The option of a route that tests the same as a variable, by the variable's prefix."""

_HOST_VARIABLES: Final = ("host", "http_host", "server_name", "ssl_server_name")
_HEADERS_WITH_ONE_SPELLING: Final = ("http_user_agent", "http_x_forwarded_for")
_PATH_VARIABLES: Final = ("request_uri", "uri")

_describes_request = re.compile(
    r"args|is_args|query_string|(?:document_|request_)?uri|request(?:_filename|_method)?|\d|-\w"
    r"|(?:http_)?host|(?:ssl_)?server_\w+|(?:arg|cookie|http)_\w+"
).fullmatch
"""Matches a built-in variable about the request, a regex group, or a file test such as `-f`."""

_is_module_variable = re.compile(r"geoip|invalid_referer|jwt_|secure_link").match
_identifies_client = re.compile(
    r"cookie|geo|invalid_referer|jwt|remote_|secure_link|ssl_client"
).search
"""Finds a word that shows that a variable depends on who the client is."""

suggests_access_control: Final = re.compile(
    r"(?i)auth(?!or\b)|block|denied|forbid|key\b|log-?in|passw|role|secret|sess|sign.?in|sso\b|token"
    r"|user(?!_agent)|\b40[13]\b"
).search
"""Finds a word that suggests that a variable or a URL is about access control."""

# The following four are applied to the text of a regex in the nginx file.
_TRAILING_WILDCARD: Final = re.compile(r"(?:\.\*|\(\.\*\))\$?\Z")
_may_match_query = re.compile(r"^(?!\^)|(?<!\\)\.[*+{]|\[\^|\\[DSW]|\[[^]]*\?").search
"""Finds what lets a regex reach into the query: a missing `^`, or a part that can match `?`."""
_needs_raw_target = re.compile(r"\\\?|%|//|\\\.\\\.").search
"""Finds a test for `?`, `%`, `//` or `..`, which needs the request target as it was sent."""
_is_word_list = re.compile(r"\^?(?:\((?:\?:)?)?\w{3,}(?:\|\w{3,})*\)?\$?").fullmatch
"""Matches a regex that only lists words, such as `^(GET|POST)$`."""

ConditionalValues = Sequence[tuple[Condition, str]]
"""A variable's (condition, text) pairs. The first match applies; the last pair always matches."""
_UNKNOWN_VALUE: Final[ConditionalValues] = [(ALWAYS, "${unknown}")]
"""An undefined variable, which makes later tests unknown."""


class IfCondition(NamedTuple):
    """The condition of an `if`, in its two forms.

    Attributes:
        approximate: the closest that routes can test.
        strict: the same, but unknown for the requests for which nginx may decide differently.
    """

    approximate: Condition
    strict: Condition

    def narrowed_to(self, other: Condition) -> IfCondition:
        """Return this condition, narrowed to the requests that also meet `other`."""
        return IfCondition(all_of([other, self.approximate]), all_of([other, self.strict]))


def unknown_condition(variable: str, test: str = "") -> Condition:
    """Return the condition for a `test` of a variable that routes cannot express."""
    return one_of([Criterion("unknown", test, variable)])


def certain_cases(condition: Condition) -> Condition:
    """Return the cases of a condition that depend on nothing unknown."""
    return tuple(
        case for case in condition if all(criterion.option != "unknown" for criterion in case)
    )


def possible_cases(condition: Condition) -> Condition:
    """Return the requests for which a condition may hold, by dropping its unknown criteria."""
    return any_of(
        (frozenset(criterion for criterion in case if criterion.option != "unknown"),)
        for case in condition
    )


def depends_on_client(condition: Condition, *, definitely: bool = False) -> bool:
    """Return whether a condition may depend on who the client is.

    This is a guess from the names of the tested variables, headers and cookies. An unknown variable
    counts too, unless it merely describes the request. With `definitely`, it counts only if its
    name points to the client, and every test of a cookie counts.
    """
    return any(
        criterion.option.startswith(("from", "certificate"))
        or suggests_access_control(criterion.name.replace("-", "_"))
        or (
            criterion.option == "unknown" and not (definitely or _describes_request(criterion.name))
        )
        or (
            definitely
            and _identifies_client(
                criterion.name if criterion.option == "unknown" else criterion.option
            )
        )
        for case in condition
        for criterion in case
    )


def escape_path(path: str) -> str:
    """Percent-encode a path as routes need it; nginx's files have the decoded path."""
    return re.sub(r"[^!-~]|[*?#%]", lambda letter: quote(letter[0]), path)


def listener_constants(port: int, *, has_tls: bool) -> dict[str, str]:
    """Return the variables that have the same value for all requests of a listener."""
    return {
        "https": "on" if has_tls else "",
        "scheme": "https" if has_tls else "http",
        "server_port": str(port),
        "ssl_protocol": "TLSv1.3" if has_tls else "",
    }


def host_patterns(name: str) -> list[str]:
    """Return the host patterns that routes need for a `server_name`; empty if there are none.

    A regex keeps its `~`; see `host_criterion`. nginx's `*.` covers subdomains of any depth, which
    is `**.` in a route.
    """
    if name.startswith("~"):
        return [name] if host_regex_condition(name.lstrip("~*")) else []
    name = name.lower()
    if re.fullmatch(r"\[[0-9a-f:.]+\]", name):  # An IPv6 address.
        return [name]
    if name.startswith("."):  # `.a.test` stands for the domain and its subdomains.
        return [name[1:], f"**{name}"]
    if name == "_" or not re.fullmatch(r"(?:\*\.)?[\w-]+(?:\.[\w-]+)*(?:\.\*)?", name, re.ASCII):
        return []
    return [f"*{name}" if name.startswith("*") else name]


def host_criterion(host: str) -> Criterion:
    """Return the criterion for one of the `host_patterns`."""
    is_regex = host.startswith("~")
    return Criterion("host_regex", host.lstrip("~*")) if is_regex else Criterion("host", host)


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


def module_variables_in(block: Directive) -> Iterator[str]:
    """Yield the variables that modules and named regex groups set in a block.

    Nested blocks are searched too, except `server` blocks.
    """
    for directive in block.block or ():
        names = re.findall(r"\(\?P?[<'](\w+)", directive.text)
        if directive.name in ("keyval", "num_map", "split_clients"):
            names += directive.words[1:2]
        elif directive.name.endswith("_set") or directive.name == "js_var":
            names.append(directive.value)
        elif block.name == "geoip2":
            names.append(directive.name)
        yield from (name.lstrip("$").lower() for name in names)
        if directive.name != "server":
            yield from module_variables_in(directive)


class Variables:
    """The variables of a request on its way through a server, as far as routes can test them.

    Where a method has `strictly`, it selects the strict form instead of the approximate one. The
    strict form is unknown wherever routes may decide differently from nginx.
    """

    def __init__(
        self,
        maps: Mapping[str, Directive],
        known: Mapping[str, str],
        differing: Container[str] = (),
        overwritten: Container[str] = (),
        *,
        sees_underscores: bool = False,
    ) -> None:
        """Start with no `set` executed.

        Args:
            maps: the `geo` and `map` blocks, by the lower-case name of their variable.
            known: the variables that have the same value for all requests.
            differing: the variables for which meshlb sees another value than nginx did.
            overwritten: the variables that modules or regex groups may overwrite, so that their
                strict value is unknown.
            sees_underscores: whether `$http_x_id` reads the header `X_Id` as well as `X-Id`.
        """
        self._maps = maps
        self._differing = differing
        self._overwritten = overwritten
        self._sees_underscores = sees_underscores
        self._first_map_values: dict[str, ConditionalValues] = {}
        """The values of each `map` at its first use, which nginx keeps if its source changes."""
        self._conditional_texts: dict[str, frozenset[str]] = {}
        """The possible texts of each variable that only conditional `set`s define, including ""."""
        self._work_left = [WORK_MAX]  # In a list, it is shared with the copies from `branch`.
        # The key is (the variable's name, whether these are its strict values).
        self._assigned: dict[tuple[str, bool], ConditionalValues] = {
            (name, strictly): [(ALWAYS, known[name])]
            for name in known
            for strictly in (False, True)
        }
        if version := known.get("ssl_protocol"):
            # The approximation assumes TLS 1.3, but a client may also use TLS 1.2.
            tls12_value = unknown_condition("ssl_protocol"), "TLSv1.2"
            self._assigned["ssl_protocol", True] = [tls12_value, (ALWAYS, version)]

    def branch(self, differing: Container[str]) -> Variables:
        """Return a copy for the requests of one location; see `__init__` for `differing`."""
        duplicate = copy.copy(self)
        duplicate._assigned = dict(self._assigned)
        duplicate._conditional_texts = dict(self._conditional_texts)
        duplicate._differing = differing
        duplicate._first_map_values = dict(self._first_map_values)
        return duplicate

    def assign(self, name: str, text: str, where: IfCondition) -> None:
        """Do what `set` does, for the requests that meet `where`."""
        name = (sole_variable(name) or name).lower()
        is_predefined = name in self._maps or _describes_request(name) or _is_module_variable(name)
        # Keep track of the variables that get their values only from conditional `set`s.
        if where.strict == ALWAYS:
            self._conditional_texts.pop(name, None)
        elif name in self._conditional_texts or not (
            is_predefined or (name, True) in self._assigned
        ):
            self._conditional_texts[name] = self._conditional_texts.get(name, frozenset([""])) | {
                text
            }

        for strictly, condition in ((False, where.approximate), (True, where.strict)):
            if condition != ALWAYS and self._assigned.get((name, strictly)) == _UNKNOWN_VALUE:
                continue
            try:
                new_values = [
                    (all_of([condition, value_condition]), value)
                    for value_condition, value in self._expand(text, strictly)
                ]
                # For all other requests, the variable keeps its previous value, or is empty.
                if condition != ALWAYS and (is_predefined or (name, strictly) in self._assigned):
                    new_values += self._expand(f"${name}", strictly)
                elif condition != ALWAYS:
                    new_values.append((ALWAYS, ""))
                if len(new_values) > (PATHS_MAX if name == "uri" else CASES_MAX):
                    raise TooManyCasesError
            except TooManyCasesError:
                new_values = [*_UNKNOWN_VALUE]
            self._assigned[name, strictly] = new_values

    def constants(self) -> dict[str, str]:
        """Return the variables that have the same text for all requests."""
        first_values = (
            (name, values[0]) for (name, strictly), values in self._assigned.items() if not strictly
        )
        return {
            name: text
            for name, (where, text) in first_values
            if where == ALWAYS and not variables_in(text)
        }

    def condition_of(self, if_block: Directive) -> IfCondition:
        """Return the condition of an `if`."""
        # The parentheses are words of their own, or part of the first and the last word.
        words = [*if_block.words] or [""]
        words[:1] = filter(None, [words[0].removeprefix("(")])
        words[-1:] = filter(None, ["".join(words[-1:]).removesuffix(")")])
        operand, operator, value = (*words, "", "", "")[:3]

        # These are [approximate, strict]. Each stays unknown unless it is converted below.
        forms = [unknown_condition(operand.lstrip("!$"), if_block.text)] * 2
        for name in filter(_identifies_client, variables_in(operator + value)):
            forms = [unknown_condition(name, if_block.text)] * 2  # As in `-f /banned/$remote_addr`.
        is_comparison = len(words) == 3 and re.fullmatch(r"!?(?:=|~\*?)", operator)
        if sole_variable(operand) and (is_comparison or len(words) == 1):
            for strictly in (False, True):
                with contextlib.suppress(TooManyCasesError, ExpressionError):
                    if not self._is_set_elsewhere(operand, operator, value):
                        forms[strictly] = self._test_condition(operand, operator, value, strictly)
        return IfCondition(*forms)

    def may_read_raw_path(self, directives: Iterable[Directive]) -> bool:
        """Return whether one of these directives, or any map, reads `$request_uri`."""
        readers = (*directives, *self._maps.values())
        return any(
            "request_uri" in variables_in(word) for reader in readers for word in reader.words
        )

    def _is_set_elsewhere(self, variable: str, operator: str, value: str) -> bool:
        """Return whether a test suggests that a variable is also set where the import cannot see.

        That is so if only conditional `set`s define the variable, and none of its values passes the
        test. The test then makes sense only if a module or an unseen `map` sets it too.
        """
        texts = self._conditional_texts.get(sole_variable(variable).lower(), frozenset())
        self._spend_work(len(texts))
        return bool(texts) and not any(
            variables_in(text) or _evaluate(operator.lstrip("!"), value, text) != ("!" in operator)
            for text in texts
        )

    def values_of(self, text: str, *, strictly: bool = False) -> ConditionalValues:
        """Return the values that a text with variables can have, each with its condition.

        Variables whose values only the running nginx knows, such as `$uri`, stay in the text.
        """
        try:
            values = self._expand(text, strictly)
        except TooManyCasesError:
            return [(ALWAYS, text)]
        return [(where, substituted(value, {})) for where, value in values]

    def _spend_work(self, work: int) -> None:
        """Deduct `work` from the budget; raise `TooManyCasesError` if that is used up."""
        self._work_left[0] -= work
        if self._work_left[0] < 0:
            raise TooManyCasesError

    def _expand(self, text: str, strictly: bool, map_depth: int = 0) -> ConditionalValues:
        """Expand the variables in `text`, in all combinations.

        `map_depth` is the number of maps through which the evaluation has come to this text.
        """
        expanded: ConditionalValues = [(ALWAYS, "")]
        for piece in pieces_of(text):
            piece_values: ConditionalValues
            if isinstance(piece, Variable):
                # A variable that cannot be resolved stays in the text, as `${name}`.
                unresolved = [(ALWAYS, f"${{{piece.name}}}")]
                piece_values = self._resolve(piece.name.lower(), strictly, map_depth) or unresolved
            else:
                piece_values = [(ALWAYS, piece)]
            self._spend_work(len(expanded) * len(piece_values))
            if len(expanded) * len(piece_values) > MAP_ENTRIES_MAX:
                raise TooManyCasesError

            # Append each value of the piece to each text so far, and drop impossible combinations.
            pairs = (
                (all_of([prefix_condition, suffix_condition]), prefix + suffix)
                for prefix_condition, prefix in expanded
                for suffix_condition, suffix in piece_values
            )
            expanded = [pair for pair in pairs if pair[0]]
            if any(len(value) > TEXT_CHARACTERS_MAX for _, value in expanded):
                raise TooManyCasesError
        return expanded

    def _resolve(self, name: str, strictly: bool, map_depth: int) -> ConditionalValues | None:
        """Return the values of a variable; None if only the running nginx knows them."""
        if strictly and name in self._overwritten:
            return None
        if name not in self._maps or (name, strictly) in self._assigned:
            return self._assigned.get((name, strictly))

        # Without a default, a map gives an empty text. Values after an unconditional one are dead.
        values = [*self._map_values(self._maps[name], strictly, map_depth + 1), (ALWAYS, "")]
        values = values[: [where for where, _ in values].index(ALWAYS) + 1]
        # nginx caches a map at its first use. If the source has changed since, either value may
        # be in force.
        if strictly and self._first_map_values.setdefault(name, values) != values:
            return None
        return values

    def _map_values(
        self, block: Directive, strictly: bool, map_depth: int
    ) -> Iterator[tuple[Condition, str]]:
        """Yield the values of a `geo` or a `map`."""
        if map_depth > MAP_DEPTH_MAX:
            raise TooManyCasesError
        # A `geo` may leave out its source, and then looks up the client's address.
        source = block.value if block.words[1:] else "$remote_addr"
        if block.name == "geo":
            has_only_networks = all(
                parse_network(name) or name == "default" for name in block.child_names
            )
            address_differs = strictly and sole_variable(source) in self._differing
            if (
                address_differs
                or not has_only_networks
                or sole_variable(source) not in CLIENT_ADDRESS_VARIABLES[1:]
            ):
                yield ALWAYS, "${geo}"  # An undefined variable makes tests of the value unknown.
            for value, entries in _geo_entries(block):
                yield clients_in_networks(name for name, _ in entries) or NEVER, value
            return

        if block.find_last("include"):  # The file is missing, so its entries are unknown.
            # `${0}` is never defined, so tests of this value are unknown.
            yield unknown_condition(sole_variable(source), block.text), "${0}"
        for operator, key, text in _map_entries(block):
            key_matches = (
                self._test_condition(source, operator, key, strictly, map_depth)
                if operator
                else ALWAYS
            )
            if (
                operator.startswith("~")
                and self._test_condition("", operator, key, strictly) == ALWAYS
            ):
                # This regex matches an empty value, but nginx tries no regex on one.
                key_matches = all_of(
                    [key_matches, self._test_condition(source, "!=", "", strictly, map_depth)]
                )
            for condition, value in self._expand(text, strictly, map_depth):
                yield all_of([key_matches, condition]), value

    def _test_condition(
        self, text: str, operator: str, value: str, strictly: bool, map_depth: int = 0
    ) -> Condition:
        """Return the condition under which `text operator value` is true.

        `text` may have variables, and `operator` may be negated, as in `!~`.
        """
        if operator in ("=", "!=") and variables_in(value):
            # Routes can compare only with a constant, so `value` has to expand to a single one.
            (_, value), *further_values = self._expand(value, strictly, map_depth)
            if further_values or variables_in(value):
                return all_of(
                    unknown_condition(sole_variable(operand) or operand, text + operator + value)
                    for operand in (text, value)
                )

        # The first value whose condition holds is in force, so build the result from the last.
        def passes(pair: tuple[Condition, str]) -> Condition:
            test = self._value_condition(pair[1], operator.removeprefix("!"), value, strictly)
            return negated(test) if operator.startswith("!") else test

        result = NEVER
        for test, run in groupby(reversed(self._expand(text, strictly, map_depth)), passes):
            where = any_of(condition for condition, _ in reversed([*run]))
            if test != ALWAYS and result != NEVER:
                # These values may fail the test, and their requests must not pass by a later value.
                if sum(map(len, (*where, *result))) > CASES_MAX:
                    raise TooManyCasesError
                self._spend_work(sum(map(len, where)) * sum(map(len, result)))
                result = all_of([negated(where), result])
            result = any_of([all_of([where, test]), result])
        return result

    def _value_condition(self, actual: str, operator: str, value: str, strictly: bool) -> Condition:
        """Return the condition that `actual`, one expanded text, passes a test against `value`."""
        names = variables_in(actual) or ["0"]
        unknown_test = all_of(
            unknown_condition(name, f"{actual} {operator} {value}") for name in names
        )
        name = names[0]
        # `/new/$1` is never empty, whatever its variables are.
        if not value and operator in ("", "=") and literal_prefix(actual) not in ("", "0"):
            return NEVER if operator else ALWAYS
        try:
            if not variables_in(actual):
                return ALWAYS if _evaluate(operator, value, actual) else NEVER
            comparison = (
                _built_in_condition(name, operator, value) if sole_variable(actual) else None
            )
            if strictly and actual == "${http_host}" and operator != _MATCHES_WILDCARD_HOST:
                # `$http_host` is the header as it was sent, with its port and its case.
                comparison = _field_condition("header", "Host", operator, value)
        except ExpressionError:
            return unknown_test
        if comparison is None or (strictly and name in self._differing):
            return unknown_test
        if not strictly:
            return comparison
        if self._sees_underscores and (unusual := _spelt_with_underscores(name)):
            return any_of([all_of([comparison, negated(unusual)]), all_of([unusual, unknown_test])])
        return _strict_comparison(comparison, unknown_test, name, operator, value)


def _spelt_with_underscores(variable: str) -> Condition:
    """Return the requests with a header such as `X_Id`, which `$http_x_id` reads too."""
    prefix, *words = variable.split("_")
    if prefix != "http" or variable in _HEADERS_WITH_ONE_SPELLING or not words:
        return NEVER
    if len(words) > HEADER_WORDS_MAX:
        return ALWAYS
    names = map("".join, product(words[:1], *((f"-{word}", f"_{word}") for word in words[1:])))
    return one_of(Criterion("header_regex", "^", name) for name in names if "_" in name)


def _strict_comparison(
    comparison: Condition, unknown_test: Condition, name: str, operator: str, value: str
) -> Condition:
    """Make a comparison unknown for the requests in which nginx may have read something else.

    `comparison` is the test of the variable `name` as routes make it, and `unknown_test` is the
    same test as an unknown criterion.
    """
    is_regex = operator.startswith("~")
    unusual = NEVER  # The requests for which routes and nginx may disagree.
    if name.startswith("arg_") or name == "ssl_server_name":
        # nginx takes the first such parameter, in upper or lower case, and does not decode it.
        # For the server name of TLS, routes test the host instead.
        return unknown_test
    if name == "request_uri":
        # `$request_uri` includes the query, but routes test only the path.
        pattern = _TRAILING_WILDCARD.sub("", value)
        if not is_regex or "$" in pattern:  # nginx's test fails if the path has a query.
            comparison = all_of([comparison, unknown_condition(name)])
        alternatives = re.sub(r"\([^()]*\)", "", pattern).split("|")
        if is_regex and any(map(_may_match_query, (pattern, *alternatives))):
            return any_of([comparison, unknown_test])
    elif name.startswith("cookie_"):
        # nginx takes the first such cookie, in upper or lower case. So look for the name with a
        # letter in the other case, for the name without a value, and for the same name twice.
        cookie = name.removeprefix("cookie_")
        odd_spellings = [
            f"(?i:{cookie[:n]}){letter.swapcase()}(?i:{cookie[n + 1 :]}) *="
            for n, letter in enumerate(cookie)
            if letter.isalpha()
        ]
        odd_spellings.append(f"{cookie} *(?:;|$|=.*[;,] *{cookie} *=)")
        unusual = one_of(
            [Criterion("header_regex", f"(?:^|[;,] *)(?:{'|'.join(odd_spellings)})", "Cookie")]
        )
    elif name == "request_method" and is_regex and not _is_word_list(value):
        # Routes list methods, so the regex was tried only on the known ones.
        unusual = negated(_method_condition(lambda method: method != _UNLISTED_METHOD, value))
    elif name == "http_host" and operator == _MATCHES_WILDCARD_HOST:
        unusual = one_of([Criterion("header_regex", ":", "Host")])  # The header has a port.
    elif name == "host" and operator == "~" and re.search(r"(?<![\\?])[A-Z]", value):
        # `$host` is in lower case, so a capital in the regex may keep it from matching in nginx.
        return all_of([comparison, unknown_test])
    return any_of([all_of([comparison, negated(unusual)]), all_of([unusual, unknown_test])])


def _evaluate(operator: str, value: str, actual: str) -> bool:
    """Return whether `actual operator value` is true; no operator means `if ($variable)`."""
    if not operator:
        return actual not in ("", "0")
    if operator.startswith("~"):
        return regex_matches_value(value, actual, ignores_case="*" in operator)
    if operator == _MATCHES_WILDCARD_HOST:
        return fnmatchcase(actual.lower(), value)
    return actual == value if operator == "=" else actual.lower() == value.lower()


def _method_condition(accepts: Callable[[str], bool], text: str) -> Condition:
    """Return the condition for the HTTP methods that `accepts` accepts.

    The candidates are the `METHODS`, and any others that `text` names.
    """
    methods = sorted({*METHODS, *_METHOD.findall(text.upper())})
    accepted = tuple(filter(accepts, methods))
    if not accepts(_UNLISTED_METHOD):
        return one_of([Criterion("method", accepted)]) if accepted else NEVER
    # The test also accepts methods that nobody has named, so list the exceptions.
    rejected = tuple(method for method in methods if method not in accepted)
    return negated(one_of([Criterion("method", rejected)])) if rejected else ALWAYS


def _built_in_condition(name: str, operator: str, value: str) -> Condition | None:
    """Return the condition that the built-in variable `name` passes a test against `value`.

    Without an `operator`, the test is that of `if ($name)`. None means that routes cannot express
    the test.
    """
    is_regex = operator.startswith("~")
    ignores_case = "*" in operator
    if name in _HOST_VARIABLES:
        if is_regex or not operator:
            return host_regex_condition(value or ".")
        host = value.lower() if ignores_case else value
        is_valid_host = operator == _MATCHES_WILDCARD_HOST or (
            host_patterns(host) == [host] and "*" not in host
        )
        return one_of([Criterion("host", host)]) if is_valid_host else None
    if operator == _MATCHES_WILDCARD_HOST:  # Routes match wildcard names only against the host.
        return None
    if name == "request_method":
        return _method_condition(partial(_evaluate, operator, value), value)

    if name in _PATH_VARIABLES:
        pattern = value if is_regex else _exact_regex(value)
        if not operator or (name == "request_uri" and _needs_raw_target(pattern)):
            return None
        if not is_regex and value[:1] != "/":
            return NEVER
        if operator == "=":
            return one_of([Criterion("path", escape_path(value), is_exact=True)])
        return path_regex_condition(pattern, ignores_case=ignores_case)

    if name in CLIENT_ADDRESS_VARIABLES[1:] and operator.startswith("="):
        # nginx compares texts, not networks.
        is_address = parse_network(value) and "/" not in value
        return clients_in_networks([value]) if is_address else NEVER
    if name in FIELD_BY_NGINX_VARIABLE:  # The variable is a part of the client's certificate.
        if operator.startswith("="):
            return certificate_field_equals(
                FIELD_BY_NGINX_VARIABLE[name], value, ignores_case=ignores_case
            )
        return certificate_field_matches(
            FIELD_BY_NGINX_VARIABLE[name], value or ".", ignores_case=ignores_case
        )

    # That leaves headers, cookies and query parameters, such as `$http_x_tenant`.
    prefix, _, field_name = name.partition("_")
    if prefix not in _OPTION_OF_VARIABLE or not field_name:
        return None
    field_name = field_name.replace("_", "-").title() if prefix == "http" else field_name
    return _field_condition(_OPTION_OF_VARIABLE[prefix], field_name, operator, value)


def _field_condition(option: str, name: str, operator: str, value: str) -> Condition | None:
    """Return the condition for a test of a header, a cookie or a query parameter.

    `option` is the route's option for such a field. None means that routes cannot express the test.
    """
    if operator == _EQUALS_IGNORING_CASE and value and "*" not in value and value.isprintable():
        # This option of a route ignores case too, but would take a `*` for a wildcard.
        return one_of([Criterion(option, value, name)])
    if operator.startswith("=") and not value:  # The field is empty or missing.
        return negated(one_of([Criterion(f"{option}_regex", ".", name)]))

    if operator.startswith("~"):
        pattern = value
    elif operator:
        pattern = _exact_regex(value)
    else:
        pattern = "[^0]|.."  # `if ($variable)` holds for any value except "" and "0".
    matches = value_regex_condition(option, name, pattern, ignores_case="*" in operator)
    if matches and regex_matches_value(pattern, ""):  # For nginx, a missing value is empty.
        return any_of([matches, negated(one_of([Criterion(option, "*", name)]))])
    return matches


def _exact_regex(text: str) -> str:
    """Return a regex that matches exactly `text`."""
    return "^" + re.sub(r"[\\.+*?()|\[\]{}^$]", r"\\\g<0>", text) + "$"


def _map_entries(block: Directive) -> Iterator[tuple[str, str, str]]:
    """Yield (operator, key, result) for each line of a `map`, in nginx's order of look-up.

    That order is: plain keys, wildcard host names, regexes, and last the default. The line
    `~^/api 1;` gives `("~", "^/api", "1")`, and `default 0;` gives `("", "", "0")`.
    """
    lines = [(entry.name, entry.value) for entry in block.block or () if entry.words]
    wildcard_entries = []
    for name, value in lines:
        if name in ("default", "include") or name.startswith("~"):
            continue
        if block.find_last("hostnames") and (name.startswith(".") or "*" in name):
            wildcard_entries += [
                (_MATCHES_WILDCARD_HOST, host, value) for host in host_patterns(name)
            ]
        else:
            yield _EQUALS_IGNORING_CASE, name.removeprefix("\\"), value
    yield from sorted(wildcard_entries, key=lambda entry: lookup_order(entry[1]))
    for name, value in lines:
        if name.startswith("~"):
            yield "~*" if name.startswith("~*") else "~", name[1:].removeprefix("*"), value
    yield from (("", "", value) for name, value in lines if name == "default")


def _geo_entries(block: Directive) -> Iterator[tuple[str, Iterable[tuple[str, str]]]]:
    """Return a `geo`'s lines, longest prefix first, grouped into runs with the same value.

    Each run is (value, its lines), and a line is (network, value). If two lines name the same
    network, the later one is in force.
    """

    def prefix_length(line: tuple[str, str]) -> int:
        cidr = parse_network(line[0])
        return 0 if cidr is None else ipaddress.ip_network(cidr).prefixlen

    lines = [(entry.name, entry.value) for entry in block.block or ()]
    lines = [
        (name if name != "default" else ALL_ADDRESSES, value) for name, value in reversed(lines)
    ]
    return groupby(sorted(lines, key=prefix_length, reverse=True), itemgetter(1))


def clients_in_networks(networks: Iterable[str]) -> Condition | None:
    """Return the condition for clients with these addresses; None if one is not a network."""
    names = [*networks]
    if ALL_ADDRESSES in names:
        return ALWAYS
    parsed = [parse_network(name) for name in names]
    valid = tuple(sorted({cidr for cidr in parsed if cidr is not None}))
    return one_of([Criterion("from", valid)]) if None not in parsed and valid else None
