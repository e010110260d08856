"""Works out from the order of a pool's sticky rules which of them apply to a client.

With the rules `cookie`, `header`, for example, the header decides only on a *first visit*, before
the client has the cookie. Rules after `source-ip` are never reached. If the pool also has clients
without HTTP (`takes_connections`), a `source-ip` rule after `cookie` applies only to those.
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import dropwhile, takewhile

from meshlb.core.affinity import issued_session_ids
from meshlb.core.affinity.session_key import KeyRule
from meshlb.model import StickyBy


def rule_without_keys(rules: Sequence[KeyRule], *, takes_connections: bool) -> KeyRule | None:
    """Return the `cookie` rule, if it makes the key of a request that has none.

    It does not if a `source-ip` rule applies, because every request has an address.
    """
    later = (rule for rule, _ in rules_of_first_visits(rules, takes_connections=takes_connections))
    earlier = takewhile(lambda rule: rule.by is not StickyBy.COOKIE, rules)
    if any(rule.kind.is_always_found for rule in (*earlier, *later)):
        return None
    return next((r for r in rules if r.by is StickyBy.COOKIE and r.cookie.begins_sessions), None)


def rules_of_first_visits(
    rules: Sequence[KeyRule], *, takes_connections: bool
) -> Iterator[tuple[KeyRule, KeyRule]]:
    """Yield each rule after the `cookie` rule, and the cookie rule with that rule's lifetime."""
    asked = dropwhile(lambda rule: rule.by is not StickyBy.COOKIE, rules)
    cookie = next(asked, None)
    if cookie is not None:
        for rule in asked:
            if rule.kind.is_always_found and takes_connections:
                return
            yield rule, replace(cookie, ttl_s=rule.ttl_s, max_age_s=rule.max_age_s)


def rules_asked(rules: Sequence[KeyRule], *, takes_connections: bool) -> Iterator[KeyRule]:
    """Yield the rules that can route an HTTP request, up to `source-ip`, which always matches."""
    later = [rule for rule, _ in rules_of_first_visits(rules, takes_connections=takes_connections)]
    earlier = list(takewhile(lambda rule: rule.by is not StickyBy.COOKIE, rules))
    for rule in (*rules[: len(earlier) + 1], *later):
        yield rule
        if rule.kind.is_always_found:
            return


def rules_for_application_keys(rules: Sequence[KeyRule]) -> Iterator[KeyRule]:
    """Return the rules that can be reached and whose keys a response issues by their name."""
    asked = takewhile(lambda rule: not rule.kind.is_always_found, rules)
    return (rule for rule in asked if rule.kind.issued is not None and not rule.learn)


def rules_for_issued_ids(rules: Sequence[KeyRule]) -> Iterator[KeyRule]:
    """Yield the rules for issued session ids; implicit rules get the cookie's lifetime."""
    stated = list(takewhile(lambda rule: not rule.kind.is_always_found, rules))
    cookie = next((rule for rule in stated if rule.by is StickyBy.COOKIE), None)
    known = {(rule.by, rule.token): rule for rule in stated}
    for by, name in issued_session_ids.PLACES:
        rule = known.get((by, KeyRule(by, name, 0.0).token))
        if rule is None and cookie is not None:
            rule = KeyRule(by, name, cookie.ttl_s, cookie.max_age_s)
        if rule is not None:
            yield rule


def rules_before_cookies(rules: Sequence[KeyRule]) -> Iterator[KeyRule]:
    """Yield the rules for issued session ids that take precedence over cookies.

    Only a pool with a `cookie` rule has them. A rule that is written before it keeps its place.
    """
    earlier = list(takewhile(lambda rule: rule.by is not StickyBy.COOKIE, rules))
    if len(earlier) < len(rules):
        yield from (rule for rule in rules_for_issued_ids(rules) if rule not in earlier)
