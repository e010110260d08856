"""Converts `allow`, `deny` and `limit_except` of nginx into the conditions of routes that refuse.

`allow 10.0.0.0/8; deny all;` becomes the condition "not from 10.0.0.0/8". A block without such
rules inherits those of the nearest enclosing block that has any.
"""

from collections.abc import Iterable, Sequence
from itertools import groupby
from operator import attrgetter
from typing import Final

from meshlb.foreign_config.draft import Options
from meshlb.foreign_config.nginx.conditions import addresses
from meshlb.foreign_config.nginx.directives import REFUSING
from meshlb.foreign_config.nginx.redirects import is_error
from meshlb.foreign_config.nginx.syntax import Directive, Scope
from meshlb.foreign_config.routing.criteria import (
    ALWAYS,
    NEVER,
    Condition,
    Criterion,
    all_of,
    any_of,
    negated,
    one_of,
)

_FORWARDED: Final = ("forwarded", "x-forwarded-for")
_BY_DEFAULT: Final = "x-real-ip"


def rules_of(scope: Scope) -> Sequence[Directive]:
    """Return the `allow` and `deny` directives in force in a scope."""
    return next((own for each in scope.blocks if (own := [*each.all("allow", "deny")])), [])


def refused(rules: Iterable[Directive]) -> Condition | None:
    """Return the condition for clients that a list refuses; None if routes cannot express it."""
    return _decided_by("deny", rules)


def allowed(rules: Iterable[Directive]) -> Condition | None:
    """Return the condition for clients that an `allow` admits; None if it is inexpressible."""
    return _decided_by("allow", rules)


def _decided_by(directive: str, rules: Iterable[Directive]) -> Condition | None:
    """Return the condition that a client's first matching rule is `directive` (allow or deny)."""
    found = NEVER
    groups = [(name, [*group]) for name, group in groupby(rules, attrgetter("name"))]
    for name, group in reversed(groups):
        clients = addresses(word for each in group for word in each.words)
        if clients is None:
            return None
        if name == directive:
            found = any_of([clients, found])
        elif found != NEVER:
            found = all_of([negated(clients), found])
    return found


def clients_of(rules: Iterable[Directive]) -> Options | None:
    """Return the options by which a TCP listener lets in the same clients; None if it cannot."""
    found: Options = {}
    cases = refused(rules)
    for case in cases or ():
        options = {"not_from" if each.holds else "from": [*each.value] for each in case}
        if len(case) != 1 or options.keys() & found:
            return None
        found |= options
    return None if cases is None else found


def closing_status(scope: Scope) -> int | None:
    """Return the error that everybody gets in a scope; None if somebody gets something else."""
    answer = next(scope.blocks[0].all("return"), None)
    if answer is not None:
        return int(answer.words[0]) if is_error(answer) else None
    return 403 if refused(rules_of(scope)) == ALWAYS and not is_either(scope) else None


def refuses(directive: Directive) -> bool:
    """Return whether a directive refuses some requests."""
    if directive.block is not None:
        return any(map(refuses, directive.block))
    first = directive.value.lower()
    return is_error(directive) or (directive.name.lower() in REFUSING and first not in ("off", "0"))


def free_methods(limit: Directive) -> Condition:
    """Return the condition for the methods to which a `limit_except` does not apply."""
    allowed = {word.upper() for word in limit.words}
    allowed |= {"HEAD"} if "GET" in allowed else set()
    return one_of([Criterion("method", tuple(sorted(allowed)))])


def refused_methods(limit: Directive) -> Condition | None:
    """Return the condition for what a `limit_except` refuses; None if routes cannot express it."""
    others = negated(free_methods(limit))
    clients = refused(limit.all("allow", "deny"))
    is_whole = all(each.name in ("allow", "deny") for each in limit.block or ())
    return all_of([others, clients]) if clients is not None and is_whole else None


def is_either(scope: Scope) -> bool:
    """Return whether either a valid login or an allowed address is enough."""
    return scope.value("satisfy") == "any"


def counts_alike(scope: Scope, listener: Options) -> bool:
    """Return whether the listener takes the client's address from the same source as nginx did."""
    proxies = {"".join(each.words) for each in scope.group("set_real_ip_from")} - {"unix:"}
    header = scope.value("real_ip_header").lower() or _BY_DEFAULT
    if "proxy_protocol" in listener:
        return bool(proxies) and header == "proxy_protocol"
    if proxies != set(listener.get("trusted_proxies", ())):
        return False
    return not proxies or header in _FORWARDED
