"""Converts `allow`, `deny` and `limit_except` of nginx into the conditions of routes that refuse.

`allow 10.0.0.0/8; deny all;` becomes the condition "not from 10.0.0.0/8". A block without such
rules inherits those of the nearest enclosing block that has any.

A `Condition` is an OR of cases, each an AND of criteria. A `Scope` is a block and those around it,
innermost first. Its `peek` returns the directives in force; `use_value` also marks one as
converted. A lost rule is a directive that may have refused clients, and cannot be converted.
"""

import ipaddress
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import groupby
from operator import attrgetter
from typing import Final

from meshlb.core.networks import ALL_NETWORKS
from meshlb.foreign_syntax.nginx.parser import Directive
from meshlb.foreign_syntax.nginx.request_parts import CLIENT_ADDRESS_VARIABLES
from meshlb.migration.draft import ListenerDraft, Options, is_valid_option
from meshlb.migration.nginx.conditions import (
    clients_in_networks,
    depends_on_client,
    suggests_access_control,
    unknown_condition,
)
from meshlb.migration.nginx.directives import as_lost_rule
from meshlb.migration.nginx.redirects import is_error_return
from meshlb.migration.nginx.syntax import Scope
from meshlb.migration.notes import Notes
from meshlb.migration.routing.criteria import (
    ALWAYS,
    NEVER,
    Condition,
    Criterion,
    all_of,
    any_of,
    negated,
    one_of,
)

DIFFERENT_ADDRESS_ADVICE: Final = (
    "meshlb would test another address than nginx did: it reads only X-Forwarded-For, of one list "
    "of `trusted_proxies`, or else the PROXY header, of one list in `proxy_protocol_from`. Once "
    "that is safe, add a rule with `from`"
)

_CLOUDFLARE_NETWORK: Final = "173.245.48.0/20"
"""The first network in Cloudflare's list, by which that list is recognised. Cloudflare appends the
address that it sends in `CF-Connecting-IP` to X-Forwarded-For as well.
"""

_NESTING: Final = ("if", "limit_except", "location", "server")
_NEVER_REFUSING: Final = ("allow", "break", "listen", "server_name")
"""Directives that refuse nobody, but that `as_lost_rule` would take for unknown ones."""
_INHERITED_ACCESS_RULES: Final = (
    (("allow", "deny"), ""),
    (("auth_basic",), "auth_basic_user_file"),
    (("auth_request",), ""),
)
"""The access rules that blocks inherit: (the names that are inherited together, the directive that
completes them, if any).
"""


def denied_clients(rules: Iterable[Directive]) -> Condition | None:
    """Return the condition for the clients that a list of `allow` and `deny` rules refuses.

    None means that routes cannot express the list.
    """
    return _first_match_is("deny", rules)


def allowed_clients(rules: Iterable[Directive]) -> Condition | None:
    """Return the condition for the clients whose first matching rule is an `allow`.

    None means that routes cannot express the list.
    """
    return _first_match_is("allow", rules)


def _first_match_is(rule_name: str, rules: Iterable[Directive]) -> Condition | None:
    """Return the condition that a client's first matching rule is `rule_name` (allow or deny)."""
    condition = NEVER
    # No listener has clients on a Unix socket.
    rules = (rule for rule in rules if rule.text != "allow unix:")
    groups = [(name, [*group]) for name, group in groupby(rules, attrgetter("name"))]
    # Go backwards, so that each run of `allow`s or `deny`s takes precedence over later ones.
    for name, group in reversed(groups):
        clients = clients_in_networks(word for rule in group for word in rule.words)
        if clients is None:
            return None
        if name == rule_name:
            condition = any_of([clients, condition])
        elif condition != NEVER:
            condition = all_of([negated(clients), condition])
    return condition


def listener_address_lists(rules: Iterable[Directive]) -> Options | None:
    """Return `from` and `not_from` for a TCP listener that lets in the same clients as `rules`.

    None means that these two options cannot express the rules.
    """
    listener_options: Options = {}
    refused_cases = denied_clients(rules)
    for case in refused_cases or ():
        # A case describes refused clients, so each of its criteria is inverted here.
        options = {
            "not_from" if criterion.is_positive else "from": [*criterion.value]
            for criterion in case
        }
        # A listener has only one list of each kind.
        if len(case) != 1 or options.keys() & listener_options:
            return None
        listener_options |= options
    return None if refused_cases is None else listener_options


def status_for_everybody(scope: Scope) -> int | None:
    """Return the error status that everybody gets in a scope; None if there is no such status."""
    return_directive = next(scope.blocks[0].find_all("return"), None)
    if return_directive is not None:
        return int(return_directive.words[0]) if is_error_return(return_directive) else None
    denies_all = denied_clients(scope.peek("allow", "deny")) == ALWAYS
    return 403 if denies_all and not has_satisfy_any(scope) else None


def may_refuse(directive: Directive) -> bool:
    """Return whether a directive, or one in its block, may refuse requests."""
    if directive.block is not None and directive.name in _NESTING:
        return any(map(may_refuse, directive.block))
    if directive.name in ("return", "rewrite", "try_files"):
        # These refuse by an error status, or by leading to something like a login page.
        target = "".join(
            directive.words[-1:] if directive.name != "rewrite" else directive.words[1:]
        )
        return is_error_return(directive) or suggests_access_control(target) is not None
    return directive.name not in _NEVER_REFUSING and as_lost_rule(directive) is not None


def access_rules_of(scope: Scope) -> set[tuple[str, ...]]:
    """Return the access rules of a location, in a form that can be compared with another's.

    Each rule is a tuple with the texts of its directives. So subtracting another location's result
    leaves the rules that the other lacks.
    """
    rules = {
        tuple(
            directive.text
            for directive in (*in_force, *scope.peek("satisfy"), *scope.peek(companion))
        )
        for names, companion in _INHERITED_ACCESS_RULES
        if any(map(may_refuse, in_force := scope.peek(*names)))
    }

    # Add whatever else may refuse requests in this location, or in the locations around it.
    skipped = {name for names, _ in _INHERITED_ACCESS_RULES for name in names} | {
        "location",
        "internal",
    }
    for block in (outer for outer in scope.blocks if outer.name == "location"):
        # The outcome of an `if` depends on the `set`s before it, so their hash is part of its rule.
        sets_hash = 0
        for directive in block.block or ():
            texts = (directive.text, *(child.text for child in directive.block or ()))
            if directive.name not in skipped and (
                may_refuse(directive) or _diverts_by_client(directive)
            ):
                rules.add((*texts, str(sets_hash)) if directive.name == "if" else texts)
            if directive.name == "set" or (directive.name == "if" and directive.find_last("set")):
                sets_hash = hash((sets_hash, texts))
        # A location does not inherit these from the locations around it.
        skipped |= {"if", "limit_except", "return", "rewrite", "try_files"}
    return rules


def _diverts_by_client(directive: Directive) -> bool:
    """Return whether a directive is an `if` that may divert clients because of who they are."""
    diverts = directive.name == "if" and any(directive.find_all("return", "rewrite"))
    variable = directive.text.removeprefix("if").strip("( !$)").partition(" ")[0]
    # The variable is wrapped in a condition only so that its name can be judged.
    diverts_by_client = diverts and depends_on_client(unknown_condition(variable))
    return diverts_by_client and variable not in ("https", "scheme")


def exempt_methods(limit_except: Directive) -> Condition:
    """Return the condition for the methods to which a `limit_except` does not apply."""
    methods = {word.upper() for word in limit_except.words}
    # In nginx, allowing GET also allows HEAD.
    methods |= {"HEAD"} if "GET" in methods else set()
    return one_of([Criterion("method", tuple(sorted(methods)))])


def has_satisfy_any(scope: Scope) -> bool:
    """Return whether either a valid login or an allowed address is enough."""
    return scope.use_value("satisfy") == "any"


def expect_proxy_header(listener: ListenerDraft, scopes: Iterable[Scope], notes: Notes) -> None:
    """Accept the PROXY header of the networks that any of these servers believes.

    If they believe none, accept that of all addresses: nginx serves other senders too.
    """
    entries = {entry: network for scope in scopes for entry, network in _senders_of(scope)}
    senders = list(dict.fromkeys(filter(None, entries.values()))) or ALL_NETWORKS
    listener.expect_proxy_header(senders)
    for entry, network in entries.items():
        if network is None and entry.value != "unix:":
            notes.add_for_line(entry, "write its addresses into `proxy_protocol_from`")
    if all((":" in network) != (":" in listener.bind.host) for network in senders):
        advice = f"no sender can reach {listener.bind}: add its proxies to `proxy_protocol_from`"
        notes.add_for_line(next(iter(entries)), advice)


def _senders_of(scope: Scope) -> Iterator[tuple[Directive, str | None]]:
    """Yield each `set_real_ip_from` for the PROXY header, with its network; None for a name."""
    header = "".join(entry.value.lower() for entry in scope.peek("real_ip_header"))
    if header == "proxy_protocol" or scope.blocks[-1].name == "stream":
        for entry in scope.peek("set_real_ip_from"):
            network = entry.value
            with suppress(ValueError):
                if "/" in network:  # nginx ignores the host bits.
                    network = str(ipaddress.ip_network(network, strict=False))
            is_valid = is_valid_option("listener.*.proxy_protocol_from", network)
            yield entry, network if is_valid else None


def sees_same_address(scope: Scope, listener_options: Options) -> bool:
    """Return whether meshlb's listener finds the same client address as nginx did.

    That depends on which proxies in front each of them trusts, and on the header that it reads. The
    requests that `forgeable_address_criteria` describes are an exception, and are not considered.
    """
    proxies = {entry.value for entry in scope.peek("set_real_ip_from")} - {"unix:"}
    header = "".join(entry.value.lower() for entry in scope.peek("real_ip_header"))
    if "proxy_protocol" in listener_options:
        believed = {network for _, network in _senders_of(scope)}
        return set(listener_options["proxy_protocol_from"]) <= believed
    if scope.blocks[-1].name == "stream" or not proxies:
        return True
    if proxies != set(listener_options.get("trusted_proxies", ())):
        return False
    if header == "cf-connecting-ip" and _CLOUDFLARE_NETWORK in proxies:
        return all(ipaddress.ip_network(entry, strict=False).is_global for entry in proxies)
    return header == "x-forwarded-for"


def differing_address_variables(scope: Scope, listener_options: Options) -> tuple[str, ...]:
    """Return the variables in which nginx has another client address than routes would test."""
    if not sees_same_address(scope, listener_options):
        return CLIENT_ADDRESS_VARIABLES
    # `$realip_remote_addr` is the address of the proxy in front, not of the client.
    return ("realip_remote_addr",) if scope.peek("set_real_ip_from") else ()


def forgeable_address_criteria(scope: Scope, listener_options: Options) -> Iterator[Criterion]:
    """Yield criteria for requests in which a client could forge its address to meshlb.

    In these requests, meshlb may believe an address from a header that nginx did not believe.
    """
    if not (proxies := listener_options.get("trusted_proxies")):
        return
    reads_forwarded_for = scope.use_value("real_ip_header").lower() == "x-forwarded-for"
    if not scope.peek("set_real_ip_from"):  # Only other servers trust these proxies.
        yield Criterion("header", "*", "X-Forwarded-For")
    elif not reads_forwarded_for or scope.use_value("real_ip_recursive") != "on":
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
