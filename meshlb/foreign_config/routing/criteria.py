"""Expresses the conditions of other proxies as what a route of meshlb can match.

Conditions are in disjunctive normal form: a `Condition` is an OR of cases, and a `Case` is an AND
of criteria. Each case becomes a route, so "host a, and path /x or /y" becomes two routes. Cases
that no request can match, such as "host a and host b", are dropped.
"""

import ipaddress
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from typing import Any, Final

from meshlb.core.expressions import host_expression_of, path_expression_of
from meshlb.core.protocols.http import path_patterns
from meshlb.core.protocols.http.path_patterns import is_pattern
from meshlb.core.protocols.http.paths import compared_path
from meshlb.foreign_config.draft import Options
from meshlb.foreign_config.routing import path_globs
from meshlb.records import dataclass

CASES_MAX: Final = 20_000
"""The most cases in the conditions of one listener; real files need some hundreds."""

NAMED_VALUES: Final = (
    *("header", "cookie", "query"),
    *("header_regex", "cookie_regex", "query_regex"),
    *("certificate", "certificate_regex"),
)
"""Options that match a named part of a request by its value."""


_ORDER: Final = ("host", "host_regex", "path", "path_regex", "from", "method", *NAMED_VALUES)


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
        holds: False if the request must not have the property.
        counterexample: the path in other upper or lower case, for which the route and the original
            condition differ.
    """

    option: str
    value: Any
    name: str = ""
    is_exact: bool = False
    holds: bool = True
    counterexample: str = ""


Case = frozenset[Criterion]
Condition = tuple[Case, ...]

ALWAYS: Final[Condition] = (frozenset(),)
NEVER: Final[Condition] = ()


def one_of(criteria: Iterable[Criterion]) -> Condition:
    """Return the condition that at least one of `criteria` holds."""
    return tuple(frozenset([each]) for each in dict.fromkeys(criteria))


def any_of(conditions: Iterable[Condition]) -> Condition:
    """Return the condition that at least one of `conditions` holds."""
    found = tuple(dict.fromkeys(case for condition in conditions for case in condition))
    return ALWAYS if frozenset() in found else found


def all_of(conditions: Iterable[Condition]) -> Condition:
    """Return the condition that all of `conditions` hold.

    Raises:
        TooManyCasesError: the result has too many cases.
    """
    found = ALWAYS
    for condition in conditions:
        cases = (both for case in found for other in condition for both in joined(case, other))
        found = tuple(dict.fromkeys(cases))
        if len(found) > CASES_MAX:
            raise TooManyCasesError
    return found


def negated(condition: Condition) -> Condition:
    """Return the condition that `condition` does not hold."""
    return all_of(
        tuple(frozenset([replace(each, holds=not each.holds)]) for each in in_order(case))
        for case in condition
    )


def joined(case: Case, other: Case) -> list[Case]:
    """Return the cases for requests that match both `case` and `other`; empty if none can."""
    found = [case]
    for criterion in in_order(other):
        found = [each for known in found for each in _intersection(known, criterion)]
    return found


def _intersection(case: Case, new: Criterion) -> Iterator[Case]:
    """Yield the cases for requests that match `case` and `new`.

    `new` is merged with a criterion on the same subject where possible: the prefixes `/a` and
    `/a/b` give `/a/b`. A contradiction yields nothing, and two globs may yield several cases.
    """
    for known in in_order(case):
        for plain, expression in ((known, new), (new, known)):
            is_matched = _is_matched(plain, expression)
            if is_matched is None:
                continue
            if is_matched == expression.holds:  # The expression adds nothing.
                yield from [case] if plain is known else _intersection(case - {known}, new)
            return
        if (known.option, known.name) != (new.option, new.name):
            continue
        if replace(known, holds=new.holds) == new:
            if known.holds == new.holds:
                yield case
            return
        relate = _RELATED.get(new.option)
        if relate is None or not (known.holds or new.holds):
            continue
        if known.holds and new.holds:
            left: Sequence[Criterion] | None = relate(known, new)
        else:
            left = _remainder(*((known, new) if known.holds else (new, known)))
        if left is not None:
            for each in left:
                yield from _intersection(case - {known}, each)
            return
    yield case | {new}


def _is_matched(plain: Criterion, expression: Criterion) -> bool | None:
    """Return True if `expression` matches all that `plain` does, False if nothing, else None."""
    if not plain.holds or expression.option != f"{plain.option}_regex":
        return None
    if plain.option == "host" and "*" not in plain.value:
        return host_expression_of(expression.value).matches(plain.value.encode())
    if plain.option != "path":
        return None
    compiled = path_expression_of(expression.value)
    path = plain.value.encode(errors="replace")
    if plain.is_exact:
        return compiled.groups_in(compared_path(path)) is not None
    begun = re.split(rb"[*%]", path.lower().rstrip(b"/"))[0]
    is_apart = not (begun.startswith(compiled.beginning) or compiled.beginning.startswith(begun))
    return False if is_apart else None


def _remainder(asked: Criterion, left_out: Criterion) -> Sequence[Criterion] | None:
    """Return the criteria for what `asked` matches and `left_out` does not.

    None means that one criterion cannot express it: the route needs both.
    """
    if asked.option == "method":
        methods = tuple(each for each in asked.value if each not in left_out.value)
        return _with_values(asked, methods)
    if asked.option == "from":
        networks = outside(asked.value, left_out.value)
        if common(networks, left_out.value):
            return None
        return _with_values(asked, networks)
    if covers(left_out, asked):
        # A path in other upper or lower case may still match, and not be left out.
        is_left = asked.is_exact and asked.counterexample and left_out.counterexample
        return (
            [replace(asked, value=asked.counterexample, counterexample=asked.value)]
            if is_left
            else []
        )
    return None if _RELATED[asked.option](asked, left_out) else [asked]


def _with_values(criterion: Criterion, values: Sequence[str]) -> list[Criterion]:
    """Return the criterion with these networks or methods; without any it matches no request."""
    return [replace(criterion, value=tuple(values))] if values else []


def covers(one: Criterion, other: Criterion) -> bool:
    """Return whether `one` matches all that `other` does; both are hosts, or both are paths."""
    if one.option == "host":
        return _has_host(one.value, re.sub(r"\*+", path_globs.STANDS_FOR_ANY, other.value))
    if (
        _ignores_case(other)
        and not _ignores_case(one)
        and other.value.lower() != (other.value.upper())
    ):
        return False
    is_whole = other.is_exact or "*" in other.value
    return _has_path(one, _sample_path(other)) and (is_whole or _has_path(one, other.value))


def _has_host(pattern: str, host: str) -> bool:
    if pattern.startswith("**."):
        return host.endswith(pattern[2:])
    if "*" in pattern:
        return path_patterns.matches(path_patterns.pieces_of(pattern.encode()), host.encode())
    return host == pattern


def _ignores_case(path: Criterion) -> bool:
    return is_pattern(path.value) and not path.is_exact


def _has_path(criterion: Criterion, path: str) -> bool:
    text = criterion.value
    if criterion.is_exact:
        return bool(path == text)
    if is_pattern(text):
        return path_globs.takes(text, path)
    if text.endswith("*"):
        return path.startswith(text[:-1])
    return f"{path}/".startswith(f"{text.rstrip('/')}/")


def _sample_path(criterion: Criterion) -> str:
    """Return a path that stands for all that `criterion` matches, to test others against."""
    text = criterion.value
    if criterion.is_exact:
        return str(text)
    return path_globs.sample_of(text if "*" in text else f"{text.rstrip('/')}/*")


def _common_hosts(one: Criterion, other: Criterion) -> list[Criterion]:
    if covers(one, other):
        return [other]
    if covers(other, one):
        return [one]
    if "*" not in one.value or "*" not in other.value:
        return []
    globs = [each.value.replace("**.", "*.") for each in (one, other)]
    return [replace(one, value=re.sub(r"\*+", "*", each)) for each in path_globs.common(*globs)]


def _common_paths(one: Criterion, other: Criterion) -> list[Criterion]:
    if covers(one, other):
        return [other]
    if covers(other, one):
        return [one]
    if one.is_exact or other.is_exact or not (_ignores_case(one) or _ignores_case(other)):
        return []
    found = {
        glob
        for first in _globs(one)
        for second in _globs(other)
        for glob in path_globs.common(first, second)
    }
    counterexample = one.counterexample or other.counterexample
    for each in (one, other):
        if not _ignores_case(each) and each.value != each.value.lower():
            counterexample = _sample_path(each).lower()
    return [
        replace(one, value=each, counterexample=counterexample)
        if "*" in each
        else replace(one, value=each, is_exact=True, counterexample=_in_capitals(each))
        for each in sorted(found)
    ]


def _in_capitals(path: str) -> str:
    return path.upper() if path != path.upper() else ""


def _globs(path: Criterion) -> list[str]:
    text = path.value
    return [text] if "*" in text else [text, f"{text.rstrip('/')}/*"]


_RELATED: Final[dict[str, Callable[[Criterion, Criterion], list[Criterion]]]] = {
    "host": _common_hosts,
    "path": _common_paths,
    "from": lambda one, other: _with_values(one, common(one.value, other.value)),
    "method": lambda one, other: _with_values(one, [*filter(other.value.__contains__, one.value)]),
}
"""For each option, the function that intersects two of its criteria."""


def options_of(case: Case, lead: Options | None = None) -> Options:
    """Return a route's options: the conditions of `case`, plus the action in `lead`.

    A `path_regex` in `lead` supplies groups such as `{1}`, so other path tests go to `also`.
    """
    options: Options = {}
    lead = lead or {}
    own = [Criterion("path_regex", lead["path_regex"])] if "path_regex" in lead else []
    tested: set[tuple[str, str]] = set()
    for each in dict.fromkeys((*own, *in_order(case))):
        subject = each.option.removesuffix("_regex"), each.name
        if each.option == "from" and not each.holds:
            options["not_from"] = sorted({*options.get("not_from", ()), *each.value})
        elif each.holds and subject not in tested:
            tested.add(subject)
            _set_option(options, each)
        else:
            table: Options = {}
            _set_option(table, each)
            options.setdefault("also" if each.holds else "unless", []).append(table)
    return options | lead


def in_order(case: Case) -> Sequence[Criterion]:
    """Return the criteria of a case in a fixed order, so that the new file is reproducible."""
    return sorted(case, key=_sort_key) if len(case) > 1 else [*case]


def _sort_key(criterion: Criterion) -> tuple[int, str, str, bool, bool]:
    option = _ORDER.index(criterion.option) if criterion.option in _ORDER else len(_ORDER)
    return option, criterion.name, str(criterion.value), criterion.holds, criterion.is_exact


def _set_option(options: Options, criterion: Criterion) -> None:
    value = criterion.value
    if criterion.option in NAMED_VALUES:
        options.setdefault(criterion.option, {})[criterion.name] = value
    else:
        options[criterion.option] = list(value) if isinstance(value, tuple) else value
    if criterion.is_exact:
        options["exact"] = True


ALL: Final = "all"
"""A word that stands for every address in a list of networks."""


def network(text: str) -> str | None:
    """Return `text` as a network without host bits, as routes have it; None if it is not one."""
    if re.fullmatch(r"[0-9A-Fa-f:.]+(?:/\d{1,3})?", text, re.ASCII) is None:
        return None
    try:
        found = ipaddress.ip_network(text, strict=False)
    except ValueError:
        return None
    if isinstance(found, ipaddress.IPv6Network) and found.network_address.ipv4_mapped is not None:
        return None  # Clients with such addresses are treated as IPv4.
    return str(found) if "/" in text else text


def common(some: Iterable[str], others: Iterable[str]) -> tuple[str, ...]:
    """Return the networks of the addresses that are in both lists."""
    both = [*_within(some, others), *_within(others, some)]
    return tuple(dict.fromkeys(both))


def outside(some: Sequence[str], others: Iterable[str]) -> tuple[str, ...]:
    """Return the networks in `some` that do not lie within one of `others`."""
    hidden = set(_within(some, others))
    return tuple(each for each in some if each not in hidden)


def _within(some: Iterable[str], others: Iterable[str]) -> list[str]:
    """Return the networks in `some` that lie within one of `others`."""
    known = {ipaddress.ip_network(each) for each in others}
    lengths = {each.prefixlen for each in known}
    return [
        text
        for text in some
        for own in [ipaddress.ip_network(text)]
        if any(
            own.supernet(new_prefix=length) in known
            for length in lengths
            if length <= own.prefixlen
        )
    ]
