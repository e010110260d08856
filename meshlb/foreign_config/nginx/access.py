"""Converts `allow`, `deny` and `limit_except` of nginx into the conditions of routes that refuse.

`allow 10.0.0.0/8; deny all;` becomes the condition "not from 10.0.0.0/8". A block without such
rules inherits those of the nearest enclosing block that has any.
"""

import ipaddress
from collections.abc import Iterable, Iterator
from itertools import groupby
from operator import attrgetter
from typing import Final

from meshlb.foreign_config.draft import Options
from meshlb.foreign_config.nginx.conditions import (
    ADDRESSES,
    addresses,
    is_per_client,
    names_login,
    unknown,
)
from meshlb.foreign_config.nginx.directives import loss_of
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

OTHER_ADDRESS: Final = (
    "meshlb would test another address than nginx did: it reads only X-Forwarded-For, of one list "
    "of `trusted_proxies`, and believes the PROXY header of every client. Once that is safe, add a "
    "rule with `from`"
)

_OF_CLOUDFLARE: Final = "173.245.48.0/20"
"""The first network in Cloudflare's list. It also appends `CF-Connecting-IP` to X-Forwarded-For."""

_STRUCTURE: Final = ("allow", "break", "listen", "server_name")
_INHERITED: Final = (
    (("allow", "deny"), ""),
    (("auth_basic",), "auth_basic_user_file"),
    (("auth_request",), ""),
)
"""The access rules that blocks inherit together, each with the directive that completes it."""


def refused(rules: Iterable[Directive]) -> Condition | None:
    """Return the condition for clients that a list refuses; None if routes cannot express it."""
    return _decided_by("deny", rules)


def allowed(rules: Iterable[Directive]) -> Condition | None:
    """Return the condition for clients that an `allow` admits; None if it is inexpressible."""
    return _decided_by("allow", rules)


def _decided_by(directive: str, rules: Iterable[Directive]) -> Condition | None:
    """Return the condition that a client's first matching rule is `directive` (allow or deny)."""
    found = NEVER
    rules = (each for each in rules if each.text != "allow unix:")  # No listener has such clients.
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
    return 403 if refused(scope.peek("allow", "deny")) == ALWAYS and not is_either(scope) else None


def refuses(directive: Directive, *, surely: bool = False) -> bool:
    """Return whether a directive, or one in its block, may refuse requests, or `surely` does."""
    if directive.block is not None and directive.name in (
        "if",
        "limit_except",
        "location",
        "server",
    ):
        return any(refuses(each, surely=surely) for each in directive.block)
    if directive.name in ("return", "rewrite", "try_files"):
        last = "".join(directive.words[-1:] if directive.name != "rewrite" else directive.words[1:])
        return is_error(directive) or names_login(last) is not None
    loss = None if directive.name in _STRUCTURE else loss_of(directive)
    return loss is not None and not (surely and loss.is_doubt)


def restrictions(scope: Scope, *, surely: bool = False) -> set[tuple[str, ...]]:
    """Return what may refuse the clients of a location, in a form that can be compared."""
    found = {
        tuple(each.text for each in (*lines, *scope.peek("satisfy"), *scope.peek(detail)))
        for names, detail in _INHERITED
        if any(map(refuses, lines := scope.peek(*names)))
    }
    skipped = {name for names, _ in _INHERITED for name in names} | {"location", "internal"}
    for block in (each for each in scope.blocks if each.name == "location"):
        before = 0  # A hash of the lines that may change the outcome of an `if`.
        for each in block.block or ():
            texts = (each.text, *(line.text for line in each.block or ()))
            if each.name not in skipped and (
                refuses(each, surely=surely) or _sends_away(each, surely)
            ):
                found.add((*texts, str(before)) if each.name == "if" else texts)
            if each.name == "set" or (each.name == "if" and each.last("set")):
                before = hash((before, texts))
        skipped |= {"if", "limit_except", "return", "rewrite", "try_files"}
    return found


def _sends_away(test: Directive, surely: bool) -> bool:
    """Return whether a directive is an `if` that may answer clients because of who they are."""
    is_answer = test.name == "if" and any(test.all("return", "rewrite"))
    variable = test.text.removeprefix("if").strip("( !$)").partition(" ")[0]
    is_personal = is_answer and is_per_client(unknown(variable), surely=surely)
    return is_personal and variable not in ("https", "scheme")


def free_methods(limit: Directive) -> Condition:
    """Return the condition for the methods to which a `limit_except` does not apply."""
    allowed = {word.upper() for word in limit.words}
    allowed |= {"HEAD"} if "GET" in allowed else set()
    return one_of([Criterion("method", tuple(sorted(allowed)))])


def is_either(scope: Scope) -> bool:
    """Return whether either a valid login or an allowed address is enough."""
    return scope.value("satisfy") == "any"


def counts_alike(scope: Scope, listener: Options) -> bool:
    """Return whether the listener sees the same address as nginx, but for `chosen_addresses`."""
    proxies = {each.value for each in scope.peek("set_real_ip_from")} - {"unix:"}
    header = "".join(each.value.lower() for each in scope.peek("real_ip_header"))
    if "proxy_protocol" in listener:  # nginx believes the header only of these proxies.
        is_read = header == "proxy_protocol" or scope.blocks[-1].name == "stream"
        return is_read and "0.0.0.0/0" in proxies
    if scope.blocks[-1].name == "stream" or not proxies:
        return True
    if proxies != set(listener.get("trusted_proxies", ())):
        return False
    if header == "cf-connecting-ip" and _OF_CLOUDFLARE in proxies:
        return all(ipaddress.ip_network(each, strict=False).is_global for each in proxies)
    return header == "x-forwarded-for"


def hidden_addresses(scope: Scope, listener: Options) -> tuple[str, ...]:
    """Return the variables with another address than the one that routes test."""
    if not counts_alike(scope, listener):
        return ADDRESSES
    return ("realip_remote_addr",) if scope.peek("set_real_ip_from") else ()


def chosen_addresses(scope: Scope, listener: Options) -> Iterator[Criterion]:
    """Yield the requests in which a client may name an address that nginx did not believe."""
    if not (proxies := listener.get("trusted_proxies")):
        return
    yield Criterion("header", "*", "Forwarded")
    is_list = scope.value("real_ip_header").lower() == "x-forwarded-for"
    if not scope.peek("set_real_ip_from"):  # Only other servers trust these proxies.
        yield Criterion("header", "*", "X-Forwarded-For")
    elif not is_list or scope.value("real_ip_recursive") != "on":
        # nginx stops at the last entry, even a proxy's.
        beginnings = {
            r"\.".join(str(each.network_address).split(".")[: each.prefixlen // 8]) + r"\b"
            if each.version == 4
            else "[^,]*:"
            for each in map(ipaddress.ip_network, proxies)
        }
        pattern = rf",(?:[^,]*:|[\s\[]*)(?:{'|'.join(sorted(beginnings))})[^,]*[,\s]*$"
        yield Criterion("header_regex", pattern, "X-Forwarded-For")
