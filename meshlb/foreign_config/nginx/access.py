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
"""The first network in Cloudflare's list, by which that list is recognised. Cloudflare appends the
address that it sends in `CF-Connecting-IP` to X-Forwarded-For as well.
"""

_STRUCTURE: Final = ("allow", "break", "listen", "server_name")
"""Directives that refuse nobody, but that `loss_of` would take for unknown ones."""
_INHERITED: Final = (
    (("allow", "deny"), ""),
    (("auth_basic",), "auth_basic_user_file"),
    (("auth_request",), ""),
)
"""The access rules that blocks inherit: (the names that are inherited together, the directive that
completes them, if any).
"""


def refused(rules: Iterable[Directive]) -> Condition | None:
    """Return the condition for the clients that a list of `allow` and `deny` rules refuses.

    None means that routes cannot express the list.
    """
    return _decided_by("deny", rules)


def allowed(rules: Iterable[Directive]) -> Condition | None:
    """Return the condition for the clients whose first matching rule is an `allow`.

    None means that routes cannot express the list.
    """
    return _decided_by("allow", rules)


def _decided_by(rule_name: str, rules: Iterable[Directive]) -> Condition | None:
    """Return the condition that a client's first matching rule is `rule_name` (allow or deny)."""
    condition = NEVER
    # No listener has clients on a Unix socket.
    rules = (rule for rule in rules if rule.text != "allow unix:")
    groups = [(name, [*group]) for name, group in groupby(rules, attrgetter("name"))]
    # Go backwards, so that each run of `allow`s or `deny`s takes precedence over later ones.
    for name, group in reversed(groups):
        clients = addresses(word for rule in group for word in rule.words)
        if clients is None:
            return None
        if name == rule_name:
            condition = any_of([clients, condition])
        elif condition != NEVER:
            condition = all_of([negated(clients), condition])
    return condition


def clients_of(rules: Iterable[Directive]) -> Options | None:
    """Return `from` and `not_from` for a TCP listener that lets in the same clients as `rules`.

    None means that these two options cannot express the rules.
    """
    listener_options: Options = {}
    refused_cases = refused(rules)
    for case in refused_cases or ():
        # A case describes refused clients, so each of its criteria is inverted here.
        options = {
            "not_from" if criterion.holds else "from": [*criterion.value] for criterion in case
        }
        # A listener has only one list of each kind.
        if len(case) != 1 or options.keys() & listener_options:
            return None
        listener_options |= options
    return None if refused_cases is None else listener_options


def closing_status(scope: Scope) -> int | None:
    """Return the error status that everybody gets in a scope; None if there is no such status."""
    return_directive = next(scope.blocks[0].all("return"), None)
    if return_directive is not None:
        return int(return_directive.words[0]) if is_error(return_directive) else None
    denies_all = refused(scope.peek("allow", "deny")) == ALWAYS
    return 403 if denies_all and not is_either(scope) else None


def refuses(directive: Directive, *, surely: bool = False) -> bool:
    """Return whether a directive, or one in its block, may refuse requests.

    With `surely`, a directive that is merely unknown does not count.
    """
    if directive.block is not None and directive.name in (
        "if",
        "limit_except",
        "location",
        "server",
    ):
        return any(refuses(child, surely=surely) for child in directive.block)
    if directive.name in ("return", "rewrite", "try_files"):
        # These refuse by an error status, or by leading to something like a login page.
        target = "".join(
            directive.words[-1:] if directive.name != "rewrite" else directive.words[1:]
        )
        return is_error(directive) or names_login(target) is not None
    lost_rule = None if directive.name in _STRUCTURE else loss_of(directive)
    return lost_rule is not None and not (surely and lost_rule.is_doubt)


def restrictions(scope: Scope, *, surely: bool = False) -> set[tuple[str, ...]]:
    """Return the access rules of a location, in a form that can be compared with another's.

    Each rule is a tuple with the texts of its directives. So `restrictions(a) - restrictions(b)`
    has the rules of `a` that `b` lacks. With `surely`, rules that are only a guess are left out.
    """
    rules = {
        tuple(
            directive.text
            for directive in (*in_force, *scope.peek("satisfy"), *scope.peek(companion))
        )
        for names, companion in _INHERITED
        if any(map(refuses, in_force := scope.peek(*names)))
    }

    # Add whatever else may refuse requests in this location, or in the locations around it.
    skipped = {name for names, _ in _INHERITED for name in names} | {"location", "internal"}
    for block in (outer for outer in scope.blocks if outer.name == "location"):
        # The outcome of an `if` depends on the `set`s before it, so their hash is part of its rule.
        sets_hash = 0
        for directive in block.block or ():
            texts = (directive.text, *(child.text for child in directive.block or ()))
            if directive.name not in skipped and (
                refuses(directive, surely=surely) or _sends_away(directive, surely)
            ):
                rules.add((*texts, str(sets_hash)) if directive.name == "if" else texts)
            if directive.name == "set" or (directive.name == "if" and directive.last("set")):
                sets_hash = hash((sets_hash, texts))
        # A location does not inherit these from the locations around it.
        skipped |= {"if", "limit_except", "return", "rewrite", "try_files"}
    return rules


def _sends_away(directive: Directive, definitely: bool) -> bool:
    """Return whether a directive is an `if` that may divert clients because of who they are."""
    diverts = directive.name == "if" and any(directive.all("return", "rewrite"))
    variable = directive.text.removeprefix("if").strip("( !$)").partition(" ")[0]
    diverts_by_client = diverts and is_per_client(unknown(variable), surely=definitely)
    return diverts_by_client and variable not in ("https", "scheme")


def free_methods(limit: Directive) -> Condition:
    """Return the condition for the methods to which a `limit_except` does not apply."""
    methods = {word.upper() for word in limit.words}
    # In nginx, allowing GET also allows HEAD.
    methods |= {"HEAD"} if "GET" in methods else set()
    return one_of([Criterion("method", tuple(sorted(methods)))])


def is_either(scope: Scope) -> bool:
    """Return whether either a valid login or an allowed address is enough."""
    return scope.value("satisfy") == "any"


def counts_alike(scope: Scope, listener: Options) -> bool:
    """Return whether meshlb's listener finds the same client address as nginx did.

    That depends on which proxies in front each of them trusts, and on the header that it reads. The
    requests that `chosen_addresses` describes are an exception, and are not considered.
    """
    proxies = {entry.value for entry in scope.peek("set_real_ip_from")} - {"unix:"}
    header = "".join(entry.value.lower() for entry in scope.peek("real_ip_header"))
    if "proxy_protocol" in listener:
        # meshlb believes every PROXY header, but nginx only those from `set_real_ip_from`.
        nginx_reads_header = header == "proxy_protocol" or scope.blocks[-1].name == "stream"
        return nginx_reads_header and "0.0.0.0/0" in proxies
    if scope.blocks[-1].name == "stream" or not proxies:
        return True
    if proxies != set(listener.get("trusted_proxies", ())):
        return False
    if header == "cf-connecting-ip" and _OF_CLOUDFLARE in proxies:
        return all(ipaddress.ip_network(entry, strict=False).is_global for entry in proxies)
    return header == "x-forwarded-for"


def hidden_addresses(scope: Scope, listener: Options) -> tuple[str, ...]:
    """Return the variables in which nginx has another client address than routes would test."""
    if not counts_alike(scope, listener):
        return ADDRESSES
    # `$realip_remote_addr` is the address of the proxy in front, not of the client.
    return ("realip_remote_addr",) if scope.peek("set_real_ip_from") else ()


def chosen_addresses(scope: Scope, listener: Options) -> Iterator[Criterion]:
    """Yield criteria for requests in which a client could forge its address to meshlb.

    In these requests, meshlb may believe an address from a header that nginx did not believe.
    """
    if not (proxies := listener.get("trusted_proxies")):
        return
    yield Criterion("header", "*", "Forwarded")
    reads_forwarded_for = scope.value("real_ip_header").lower() == "x-forwarded-for"
    if not scope.peek("set_real_ip_from"):  # Only other servers trust these proxies.
        yield Criterion("header", "*", "X-Forwarded-For")
    elif not reads_forwarded_for or scope.value("real_ip_recursive") != "on":
        # nginx stops at the last entry of X-Forwarded-For, even if that is a trusted proxy, but
        # meshlb goes on to the entry before it. So match the lists that may end with a proxy: by
        # the whole leading bytes of an IPv4 network, or by any IPv6 address.
        proxy_prefixes = {
            r"\.".join(str(network.network_address).split(".")[: network.prefixlen // 8]) + r"\b"
            if network.version == 4
            else "[^,]*:"
            for network in map(ipaddress.ip_network, proxies)
        }
        pattern = rf",(?:[^,]*:|[\s\[]*)(?:{'|'.join(sorted(proxy_prefixes))})[^,]*[,\s]*$"
        yield Criterion("header_regex", pattern, "X-Forwarded-For")
