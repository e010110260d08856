"""Works out from the order of a pool's sticky rules which of them apply to a client.

With the rules `cookie`, `header`, for example, the header decides only on a client's first visit,
before it has the load-balancer cookie. Rules after `source-ip` are never reached, because every
client has an address. If the pool also has TCP or UDP clients (`has_non_http_clients`), a
`source-ip` rule after `cookie` applies only to those.
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import dropwhile, takewhile

from meshlb.core.affinity.keys.session_key import KeyRule
from meshlb.core.affinity.learning import issued_session_ids
from meshlb.core.protocols.first_bytes import KeyReader
from meshlb.model import StickyBy


def rule_for_keyless_requests(
    rules: Sequence[KeyRule], *, has_non_http_clients: bool
) -> KeyRule | None:
    """Return the `cookie` rule, if it makes the key of a request in which no rule finds one.

    It does not if a `source-ip` rule applies, because every request has an address.
    """
    after_cookie = (
        rule for rule, _ in rules_of_first_visits(rules, has_non_http_clients=has_non_http_clients)
    )
    before_cookie = takewhile(lambda rule: rule.by is not StickyBy.COOKIE, rules)
    if any(rule.kind.is_always_found for rule in (*before_cookie, *after_cookie)):
        return None
    return next((r for r in rules if r.by is StickyBy.COOKIE and r.cookie.begins_sessions), None)


def rules_of_first_visits(
    rules: Sequence[KeyRule], *, has_non_http_clients: bool
) -> Iterator[tuple[KeyRule, KeyRule]]:
    """Yield each rule after the `cookie` rule, paired with a copy of the `cookie` rule.

    Such a rule finds the key on a first visit, and the client then gets a cookie with that key. The
    copy describes this cookie: it has the other rule's `ttl` and `max_age`. But the `cookie` rule
    will read it, so a client keeps a persistent cookie for at least that rule's `ttl`.
    """
    remaining = dropwhile(lambda rule: rule.by is not StickyBy.COOKIE, rules)
    cookie_rule = next(remaining, None)
    if cookie_rule is not None:
        readers_ttl_s = max(cookie_rule.ttl_s, cookie_rule.cookie.readers_ttl_s)
        options = replace(cookie_rule.cookie, readers_ttl_s=readers_ttl_s)
        for rule in remaining:
            if rule.kind.is_always_found and has_non_http_clients:
                return  # This `source-ip` rule is only for the clients without HTTP.
            yield (
                rule,
                replace(cookie_rule, ttl_s=rule.ttl_s, max_age_s=rule.max_age_s, cookie=options),
            )


def http_routing_rules(
    rules: Sequence[KeyRule], *, has_non_http_clients: bool
) -> Iterator[KeyRule]:
    """Yield the rules that can route an HTTP request, up to `source-ip`, which always matches."""
    after_cookie = [
        rule for rule, _ in rules_of_first_visits(rules, has_non_http_clients=has_non_http_clients)
    ]
    before_cookie = list(takewhile(lambda rule: rule.by is not StickyBy.COOKIE, rules))
    for rule in (*rules[: len(before_cookie) + 1], *after_cookie):
        yield rule
        if rule.kind.is_always_found:
            return


def first_bytes_readers(rules: Sequence[KeyRule]) -> tuple[KeyReader, ...]:
    """Return the readers of the reachable rules whose key is in a TCP client's first bytes."""
    reachable = takewhile(lambda rule: not rule.kind.is_always_found, rules)
    return tuple(filter(None, (rule.kind.read_first_bytes for rule in reachable)))


def rules_for_application_keys(rules: Sequence[KeyRule]) -> Iterator[KeyRule]:
    """Return the reachable rules whose keys a response issues under the rule's name."""
    reachable = takewhile(lambda rule: not rule.kind.is_always_found, rules)
    return (rule for rule in reachable if rule.kind.find_issued is not None and not rule.learn)


def rules_for_issued_ids(rules: Sequence[KeyRule]) -> Iterator[KeyRule]:
    """Yield a rule for each parameter or header that carries the ids of Socket.IO, SignalR or MCP.

    It is the configured rule if there is one. Otherwise, a pool with a `cookie` rule gets an
    implicit rule with the cookie's lifetime and `failover`.
    """
    reachable = list(takewhile(lambda rule: not rule.kind.is_always_found, rules))
    cookie_rule = next((rule for rule in reachable if rule.by is StickyBy.COOKIE), None)
    configured = {(rule.by, rule.token): rule for rule in reachable}
    for by, name in issued_session_ids.ID_SOURCES:
        # The temporary rule only serves to spell the name as a configured rule's `token` does.
        rule = configured.get((by, KeyRule(by, name, 0.0).token))
        if rule is None and cookie_rule is not None:
            rule = KeyRule(
                by,
                name,
                cookie_rule.ttl_s,
                cookie_rule.max_age_s,
                fails_over=cookie_rule.fails_over,
            )
        if rule is not None:
            yield rule


def rules_outranking_cookies(rules: Sequence[KeyRule]) -> Iterator[KeyRule]:
    """Yield the rules for backends' session ids that take precedence over cookies.

    Only a pool with a `cookie` rule has them. A rule that is configured before the `cookie` rule is
    left out, because it keeps its position in the order.
    """
    before_cookie = list(takewhile(lambda rule: rule.by is not StickyBy.COOKIE, rules))
    if len(before_cookie) < len(rules):
        yield from (rule for rule in rules_for_issued_ids(rules) if rule not in before_cookie)
