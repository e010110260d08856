"""Decides which sticky sessions move when an operator rebalances a pool's backends.

Suppose three equal backends have 6, 3 and 0 sessions. To get their fair shares, their counts have
to change by -3, 0 and +3. So three sessions of the first move to the last, and no other session
moves.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from meshlb.core.affinity.keys.rule_order import rules_for_issued_ids
from meshlb.core.affinity.keys.session_key import KeyRule
from meshlb.core.pins.pin import Pin, advance_s
from meshlb.model import BackendName, KeySource, StickyBy

TRANSIT_S_MAX: Final = 10.0
"""How long a pin may outlive its TTL.

Each delivery of the pin to another node adds its transit time to the expiry.
"""


def session_changes_for(
    sessions: Mapping[BackendName, int], weights: Mapping[BackendName, int]
) -> dict[BackendName, int]:
    """Return how many sessions each backend must gain (+) or lose (-) to match its weight."""
    total = sum(sessions[name] for name in weights)
    total_weight = sum(weights.values())
    changes = {name: total * weights[name] // total_weight - sessions[name] for name in weights}
    # Shares were rounded down. The remainder stays at the fullest backends, so that fewer sessions
    # move.
    rounded_down = [name for name in weights if total * weights[name] % total_weight]
    for name in sorted(rounded_down, key=changes.__getitem__)[: -sum(changes.values())]:
        changes[name] += 1
    return changes


def take_move(
    changes: dict[BackendName, int], source: BackendName, by_hash: BackendName | None
) -> BackendName | None:
    """Choose the backend to which a session at `source` moves; return None if it stays.

    The move is deducted from `changes`, the result of `session_changes_for`. In a pool that
    balances by hash, `by_hash` is the only backend that the session may get; otherwise it is None.
    """
    if changes.get(source, 0) >= 0:  # The source has no surplus.
        return None
    target = by_hash or max(changes, key=changes.__getitem__)
    if changes.get(target, 0) <= 0:  # The target already has its share.
        return None
    changes[source] += 1
    changes[target] -= 1
    return target


class IssuedIds:
    """Recognises the pins that may belong to a session id which a backend has issued.

    Only that backend knows such an id, so these pins must not move.

    A pin records where its key came from (`Pin.by`), but not which sticky rule made it. For
    example, the key of a `header` rule looks like an `Mcp-Session-Id`, which a pool with a `cookie`
    rule also follows. Only a remaining lifetime beyond the TTL of that `cookie` rule tells them
    apart.
    """

    def __init__(
        self, rules_by_pool: Sequence[Sequence[KeyRule]], *, balances_by_hash: bool
    ) -> None:
        """Sort the rules into those for backend-issued ids, and all others.

        Args:
            rules_by_pool: the sticky rules of each of the pools that share sessions.
            balances_by_hash: whether the pool balances by hash.
        """
        issued = [
            rule
            for rules in rules_by_pool
            for rule in _backend_bound_rules(rules, balances_by_hash=balances_by_hash)
        ]
        others = [rule for rules in rules_by_pool for rule in rules if rule not in issued]
        self._issued_ttls_s = _longest_ttls_s(issued)
        self._other_ttls_s = _longest_ttls_s(others)

    def may_include(self, pin: Pin, now: float) -> bool:
        """Return whether `pin` may belong to a backend-issued id."""
        if pin.by not in self._other_ttls_s:
            return True
        if pin.by not in self._issued_ttls_s:
            return False
        # Both kinds of rule have this source. The pin is ordinary only if it lives too long for an
        # issued id. A pin that outlives all rules is from before a reload, and may belong to any of
        # them.
        lifetime_s = pin.expires_at - now - TRANSIT_S_MAX
        return not self._issued_ttls_s[pin.by] < lifetime_s <= self._other_ttls_s[pin.by]


def _longest_ttls_s(rules: Sequence[KeyRule]) -> dict[KeySource, float]:
    """Return the longest lifetime of a pin of `rules`, with a tunnel, for each source of keys."""
    return {
        rule.kind.recorded_as: rule.ttl_s + advance_s(rule.ttl_s)
        for rule in sorted(rules, key=lambda rule: rule.ttl_s)
    }


def _backend_bound_rules(rules: Sequence[KeyRule], *, balances_by_hash: bool) -> Iterator[KeyRule]:
    """Yield the rules of a pool whose keys, or whose clients, may depend on one backend."""
    # These rules are for the session ids of Socket.IO, SignalR and MCP.
    yield from rules_for_issued_ids(rules)
    issued_names = {rule.name.lower() for rule in rules if rule.kind.is_issued}
    for index, rule in enumerate(rules):
        # A key in the path may be an id that a backend has issued in a `Location`.
        is_from_location = rule.kind.identifies_resource and not balances_by_hash
        is_session_id = rule.name.lower() in issued_names or is_from_location
        # A rule with `learn` accepts only issued ids. A shared key is one that many clients use.
        if rule.learn or (is_session_id and not rule.is_shared):
            yield rule
            # The load-balancer cookie of an earlier rule routes the clients of these ids.
            yield from (earlier for earlier in rules[:index] if earlier.by is StickyBy.COOKIE)
