"""Expresses the conditions of other proxies as what a route of meshlb can match.

Conditions are in disjunctive normal form: a `Condition` is an OR of cases, and a `Case` is an AND
of criteria, each of which tests one property of a request. Each case becomes a route, so "host a,
and path /x or /y" becomes two routes. Cases that no request can match, such as "host a and host b",
are dropped.

A route's path is exact, a prefix (`/api`, `/api*`), or a pattern with a `*` before its end
(`*.php`). Only patterns ignore upper and lower case.
"""

import ipaddress
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from operator import attrgetter
from typing import Any, Final

from meshlb.core.expressions import host_expression_of, path_expression_of
from meshlb.core.protocols.http import path_patterns
from meshlb.core.protocols.http.path_patterns import is_pattern
from meshlb.core.protocols.http.paths import compared_path
from meshlb.migration.draft import Options
from meshlb.migration.routing import path_globs
from meshlb.records import dataclass

CASES_MAX: Final = 20_000
"""The most cases in the conditions of one listener; real files need some hundreds."""

NAMED_PART_OPTIONS: Final = (
    *("header", "cookie", "query"),
    *("header_regex", "cookie_regex", "query_regex"),
    *("certificate", "certificate_regex"),
)
"""The options of a route that match a named part of a request, such as a header, by its value."""


_OPTION_ORDER: Final = (
    "host",
    "host_regex",
    "path",
    "path_regex",
    "from",
    "method",
    *NAMED_PART_OPTIONS,
)
"""The order of the criteria within a case, by their option; other options go last."""


class TooManyCasesError(ValueError):
    """The conditions of a listener need more than `CASES_MAX` routes."""


@dataclass(frozen=True, slots=True)
class Criterion:
    """One property that a request must have, or must not have.

    Attributes:
        option: the option of a route; or a test that routes do not have, such as `login`, `over`
            (the client exceeds a rate) or `unknown` (the test cannot be converted).
        value: the value of that option; several networks or methods are a tuple.
        name: the name of the header, cookie or query parameter.
        is_exact: whether `value` is the whole path rather than a prefix.
        is_positive: False if the request must not have the property.
        counterexample: if only one of the route and the old proxy's test ignores capitals, a path
            on which they disagree, such as `/ADMIN` for `/admin`; otherwise empty.
    """

    option: str
    value: Any
    name: str = ""
    is_exact: bool = False
    is_positive: bool = True
    counterexample: str = ""


Case = frozenset[Criterion]
"""An AND of criteria; the empty set matches every request."""
Condition = tuple[Case, ...]
"""An OR of cases; the empty tuple matches no request."""

ALWAYS: Final[Condition] = (frozenset(),)
NEVER: Final[Condition] = ()

_is_positive: Final = attrgetter("is_positive")


def one_of(criteria: Iterable[Criterion]) -> Condition:
    """Return the condition that at least one of `criteria` holds."""
    return tuple(frozenset([criterion]) for criterion in dict.fromkeys(criteria))


def any_of(conditions: Iterable[Condition]) -> Condition:
    """Return the condition that at least one of `conditions` holds."""
    cases = tuple(dict.fromkeys(case for condition in conditions for case in condition))
    return ALWAYS if frozenset() in cases else cases


def all_of(conditions: Iterable[Condition]) -> Condition:
    """Return the condition that all of `conditions` hold.

    Raises:
        TooManyCasesError: the result has too many cases.
    """
    result = ALWAYS
    for condition in conditions:
        cases = (
            combined
            for case in result
            for other in condition
            for combined in intersect_cases(case, other)
        )
        result = tuple(dict.fromkeys(cases))
        if len(result) > CASES_MAX:
            raise TooManyCasesError
    return result


def negated(condition: Condition) -> Condition:
    """Return the condition that `condition` does not hold."""
    # By De Morgan's laws: in each case, at least one criterion has to fail.
    return all_of(
        tuple(
            frozenset([replace(criterion, is_positive=not criterion.is_positive)])
            for criterion in sorted_criteria(case)
        )
        for case in condition
    )


def intersect_cases(case: Case, other: Case) -> list[Case]:
    """Return the cases for requests that match both `case` and `other`; empty if none can."""
    cases = [case]
    for criterion in sorted_criteria(other):
        cases = [narrowed for partial in cases for narrowed in _add_criterion(partial, criterion)]
    return cases


def _add_criterion(case: Case, new: Criterion) -> Iterator[Case]:
    """Yield the cases for requests that match `case` and `new`.

    `new` is merged with a criterion on the same subject where possible: the prefixes `/a` and
    `/a/b` give `/a/b`. A contradiction yields nothing, and two globs may yield several cases.
    """
    # Two negations are never merged, and a case may have thousands, one for each `allow` rule.
    related = case if new.is_positive else frozenset(filter(_is_positive, case))
    for existing in sorted_criteria(related):
        # A plain host or path may settle a regular expression for it, whichever of them is new.
        for plain, regex in ((existing, new), (new, existing)):
            regex_matches = _regex_outcome(plain, regex)
            if regex_matches is None:
                continue
            # The expression either adds nothing and is dropped, or contradicts the plain criterion.
            if regex_matches == regex.is_positive:
                yield from [case] if plain is existing else _add_criterion(case - {existing}, new)
            return

        if (existing.option, existing.name) != (new.option, new.name):
            continue  # They test different things.
        # The same test adds nothing, and its negation is a contradiction.
        if existing.value == new.value and replace(existing, is_positive=new.is_positive) == new:
            if existing.is_positive == new.is_positive:
                yield case
            return

        intersect = _INTERSECTORS.get(new.option)
        if intersect is None:
            continue  # Other options are not merged.
        if existing.is_positive and new.is_positive:
            merged: Sequence[Criterion] | None = intersect(existing, new)
        else:
            merged = _difference(*((existing, new) if existing.is_positive else (new, existing)))
        if merged is not None:
            for criterion in merged:
                yield from _add_criterion(case - {existing}, criterion)
            return
    yield case | {new}


def _regex_outcome(plain: Criterion, regex: Criterion) -> bool | None:
    """Return whether the `regex` criterion matches the requests for a `plain` host or path.

    True means that it matches all of them, and False that it matches none. None means that this is
    not known, or that the two are not a plain criterion and an expression for the same option.
    """
    if not plain.is_positive or regex.option != f"{plain.option}_regex":
        return None
    if plain.option == "host" and "*" not in plain.value:
        return host_expression_of(regex.value).matches(plain.value.encode())
    if plain.option != "path":
        return None
    compiled = path_expression_of(regex.value)
    path = plain.value.encode(errors="replace")
    if plain.is_exact:
        # As in a route, the path is normalised first: `//a` is `/a`.
        return compiled.groups_in(compared_path(path)) is not None
    # A prefix or a pattern stands for many paths, so only the literal beginnings are compared.
    # `compiled.beginning` is the literal prefix of every match, in lower case.
    literal_start = re.split(rb"[*%]", path.lower().rstrip(b"/"))[0]
    are_disjoint = not (
        literal_start.startswith(compiled.beginning) or compiled.beginning.startswith(literal_start)
    )
    return False if are_disjoint else None


def _difference(included: Criterion, excluded: Criterion) -> Sequence[Criterion] | None:
    """Return the criteria for the requests that `included` matches and `excluded` does not.

    An empty list means that there are no such requests. None means that one criterion cannot
    express it: the route needs both.
    """
    if included.option == "method":
        methods = tuple(method for method in included.value if method not in excluded.value)
        return _with_values(included, methods)
    if included.option == "from":
        networks = networks_outside(included.value, excluded.value)
        if common_networks(networks, excluded.value):
            return None  # An excluded network is part of a remaining one.
        return _with_values(included, networks)

    # The option is a host or a path.
    if covers(excluded, included):
        # The path with other capitals may still match `included`, but not `excluded`.
        if included.is_exact and included.counterexample and excluded.counterexample:
            return [replace(included, value=included.counterexample, counterexample=included.value)]
        return []
    overlap = _INTERSECTORS[included.option](included, excluded)
    return None if overlap else [included]


def _with_values(criterion: Criterion, values: Sequence[str]) -> list[Criterion]:
    """Return a list with the criterion for these networks or methods; empty if there are none."""
    return [replace(criterion, value=tuple(values))] if values else []


def covers(one: Criterion, other: Criterion) -> bool:
    """Return whether `one` matches all that `other` does; both are hosts, or both are paths."""
    if one.option == "host":
        return _matches_host(one.value, re.sub(r"\*+", path_globs.WILDCARD_SAMPLE, other.value))
    if (
        _ignores_case(other)
        and not _ignores_case(one)
        and other.value.lower() != (other.value.upper())
    ):
        return False  # `other` has letters, and also matches them in the other case.
    # A prefix such as `/a` needs two tests: of its sample `/a/…`, and of the path `/a` itself.
    sample_suffices = other.is_exact or "*" in other.value
    return _matches_path(one, _sample_path(other)) and (
        sample_suffices or _matches_path(one, other.value)
    )


def _matches_host(pattern: str, host: str) -> bool:
    if pattern.startswith("**."):  # It matches subdomains at any depth.
        return host.endswith(pattern[2:])
    if "*" in pattern:
        return path_patterns.matches(path_patterns.pieces_of(pattern.encode()), host.encode())
    return host == pattern


def _ignores_case(path: Criterion) -> bool:
    return is_pattern(path.value) and not path.is_exact


def _matches_path(criterion: Criterion, path: str) -> bool:
    route_path = criterion.value
    if criterion.is_exact:
        return bool(path == route_path)
    if is_pattern(route_path):
        return path_globs.matches(route_path, path)
    if route_path.endswith("*"):
        return path.startswith(route_path[:-1])
    return f"{path}/".startswith(f"{route_path.rstrip('/')}/")


def _sample_path(criterion: Criterion) -> str:
    """Return a path that stands for all that `criterion` matches, such as `/a/…` for `/a`.

    It is what other criteria are tested against, to see whether they cover this one.
    """
    route_path = criterion.value
    if criterion.is_exact:
        return str(route_path)
    return path_globs.sample_of(route_path if "*" in route_path else f"{route_path.rstrip('/')}/*")


def _common_hosts(one: Criterion, other: Criterion) -> list[Criterion]:
    """Return the criteria for the hosts that both `one` and `other` match."""
    if covers(one, other):
        return [other]
    if covers(other, one):
        return [one]
    if "*" not in one.value or "*" not in other.value:
        return []
    globs = [host.value.replace("**.", "*.") for host in (one, other)]
    return [replace(one, value=re.sub(r"\*+", "*", glob)) for glob in path_globs.intersect(*globs)]


def _common_paths(one: Criterion, other: Criterion) -> list[Criterion]:
    """Return the criteria for the paths that both `one` and `other` match."""
    if covers(one, other):
        return [other]
    if covers(other, one):
        return [one]
    # Neither covers the other, so they can overlap only if one is a pattern, and neither is exact.
    if one.is_exact or other.is_exact or not (_ignores_case(one) or _ignores_case(other)):
        return []
    common_globs = {
        glob
        for first in _globs(one)
        for second in _globs(other)
        for glob in path_globs.intersect(first, second)
    }

    # A prefix with capitals becomes part of a pattern, which also matches it in lower case.
    counterexample = one.counterexample or other.counterexample
    for criterion in (one, other):
        if not _ignores_case(criterion) and criterion.value != criterion.value.lower():
            counterexample = _sample_path(criterion).lower()
    # A result without `*` is an exact path, which no longer matches in upper case.
    return [
        replace(one, value=glob, counterexample=counterexample)
        if "*" in glob
        else replace(one, value=glob, is_exact=True, counterexample=_upper_case_variant(glob))
        for glob in sorted(common_globs)
    ]


def _upper_case_variant(path: str) -> str:
    """Return `path` in upper case; empty if that makes no difference."""
    return path.upper() if path != path.upper() else ""


def _globs(path: Criterion) -> list[str]:
    """Return the globs for a path criterion that is not exact: `/a` and `/a/*` for `/a`."""
    text = path.value
    return [text] if "*" in text else [text, f"{text.rstrip('/')}/*"]


_INTERSECTORS: Final[dict[str, Callable[[Criterion, Criterion], list[Criterion]]]] = {
    "host": _common_hosts,
    "path": _common_paths,
    "from": lambda one, other: _with_values(one, common_networks(one.value, other.value)),
    "method": lambda one, other: _with_values(one, [*filter(other.value.__contains__, one.value)]),
}
"""For each option, the function that intersects two of its criteria."""


def to_route_options(case: Case, action: Options | None = None) -> Options:
    """Return a route's options: the conditions of `case`, plus the options in `action`.

    A route can test each part of a request once. Further tests of that part go to `also`, and
    negated ones to `unless` or `not_from`. A `path_regex` in `action` supplies groups such as
    `{1}`, so it is the route's own test of the path.
    """
    options: Options = {}
    action = action or {}
    action_criteria = (
        [Criterion("path_regex", action["path_regex"])] if "path_regex" in action else []
    )
    tested_parts: set[tuple[str, str]] = set()
    for criterion in dict.fromkeys((*action_criteria, *sorted_criteria(case))):
        part = criterion.option.removesuffix("_regex"), criterion.name
        if criterion.option == "from" and not criterion.is_positive:
            options["not_from"] = sorted({*options.get("not_from", ()), *criterion.value})
        elif criterion.is_positive and part not in tested_parts:
            tested_parts.add(part)
            _set_option(options, criterion)
        else:
            extra_test: Options = {}
            _set_option(extra_test, criterion)
            options.setdefault("also" if criterion.is_positive else "unless", []).append(extra_test)
    return options | action


def sorted_criteria(case: Case) -> Sequence[Criterion]:
    """Return the criteria of a case in a fixed order, so that the new file is reproducible."""
    return sorted(case, key=_sort_key) if len(case) > 1 else [*case]


def _sort_key(criterion: Criterion) -> tuple[int, str, str, bool, bool]:
    rank = (
        _OPTION_ORDER.index(criterion.option)
        if criterion.option in _OPTION_ORDER
        else len(_OPTION_ORDER)
    )
    return rank, criterion.name, str(criterion.value), criterion.is_positive, criterion.is_exact


def _set_option(options: Options, criterion: Criterion) -> None:
    """Write `criterion` into `options` as a route's option, ignoring whether it is negated."""
    value = criterion.value
    if criterion.option in NAMED_PART_OPTIONS:
        options.setdefault(criterion.option, {})[criterion.name] = value
    else:
        options[criterion.option] = list(value) if isinstance(value, tuple) else value
    if criterion.is_exact:
        options["exact"] = True


ALL_ADDRESSES: Final = "all"
"""A word that stands for every address in a list of networks."""


def parse_network(text: str) -> str | None:
    """Return `text` as a network without host bits, as routes have it; None if it is not one."""
    if re.fullmatch(r"[0-9A-Fa-f:.]+(?:/\d{1,3})?", text, re.ASCII) is None:
        return None
    try:
        parsed = ipaddress.ip_network(text, strict=False)
    except ValueError:
        return None
    if isinstance(parsed, ipaddress.IPv6Network) and parsed.network_address.ipv4_mapped is not None:
        return None  # Clients with such addresses are treated as IPv4.
    return str(parsed) if "/" in text else text


def common_networks(networks: Iterable[str], others: Iterable[str]) -> tuple[str, ...]:
    """Return the networks whose addresses are in both lists of networks."""
    both = [*_networks_within(networks, others), *_networks_within(others, networks)]
    return tuple(dict.fromkeys(both))


def networks_outside(networks: Sequence[str], others: Iterable[str]) -> tuple[str, ...]:
    """Return those of `networks` that do not lie within one of `others`."""
    covered = set(_networks_within(networks, others))
    return tuple(text for text in networks if text not in covered)


def _networks_within(networks: Iterable[str], others: Iterable[str]) -> list[str]:
    """Return those of `networks` that lie within one of `others`."""
    other_networks = {ipaddress.ip_network(other) for other in others}
    prefix_lengths = {other.prefixlen for other in other_networks}
    # One look-up for each prefix length replaces a comparison with each of the other networks.
    return [
        text
        for text in networks
        for parsed in [ipaddress.ip_network(text)]
        if any(
            parsed.supernet(new_prefix=length) in other_networks
            for length in prefix_lengths
            if length <= parsed.prefixlen
        )
    ]
