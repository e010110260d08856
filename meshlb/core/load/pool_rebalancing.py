"""Decides which sessions move when an operator rebalances a pool's backends.

Suppose three equal backends have 6, 3 and 0 sessions. Their *changes* are then -3, 0 and +3: three
sessions of the first move to the last, and no other session moves.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from meshlb.core.affinity.rule_order import rules_for_issued_ids
from meshlb.core.affinity.session_key import KeyRule
from meshlb.core.pins.pin import Pin
from meshlb.model import BackendName, KeySource, StickyBy

DELIVERY_S_MAX: Final = 10.0
"""By how much a pin may outlive its ttl, since each delivery to a node adds its own time."""


def changes_for(
    sessions: Mapping[BackendName, int], weights: Mapping[BackendName, int]
) -> dict[BackendName, int]:
    """Return how many sessions each backend in `weights` has to gain or lose for its share."""
    total = sum(sessions[name] for name in weights)
    all_weights = sum(weights.values())
    changes = {name: total * weights[name] // all_weights - sessions[name] for name in weights}
    # Shares were rounded down. The rest stays at the fullest backends, so that fewer sessions move.
    rounded = [name for name in weights if total * weights[name] % all_weights]
    for name in sorted(rounded, key=changes.__getitem__)[: -sum(changes.values())]:
        changes[name] += 1
    return changes


def take_move(
    changes: dict[BackendName, int], source: BackendName, by_hash: BackendName | None
) -> BackendName | None:
    """Return where a session at `source` moves, and count that in `changes`; None: it stays.

    In a pool that hashes, `by_hash` is the only backend that the session may get.
    """
    if changes.get(source, 0) >= 0:
        return None
    target = by_hash or max(changes, key=changes.__getitem__)
    if changes.get(target, 0) <= 0:
        return None
    changes[source] += 1
    changes[target] -= 1
    return target


class IssuedIds:
    """Tells which pins may stand for an id that a server has issued, and therefore stay.

    A pin records only its source, not its rule. So the key of a `header` rule looks like an
    `Mcp-Session-Id`, which a `cookie` rule follows too, unless it outlives the ttl of that rule.
    """

    def __init__(self, of_pools: Sequence[Sequence[KeyRule]], *, hashes: bool) -> None:
        """Take the rules of all pools that share sessions."""
        issued = [rule for rules in of_pools for rule in _issuing(rules, hashes=hashes)]
        others = [rule for rules in of_pools for rule in rules if rule not in issued]
        self._issued_ttls_s = _longest_ttls_s(issued)
        self._other_ttls_s = _longest_ttls_s(others)

    def may_include(self, pin: Pin, now: float) -> bool:
        if pin.by not in self._other_ttls_s:
            return True
        if pin.by not in self._issued_ttls_s:
            return False
        # A pin that outlives all rules is from before a reload, and may belong to any of them.
        lifetime_s = pin.expires_at - now - DELIVERY_S_MAX
        return not self._issued_ttls_s[pin.by] < lifetime_s <= self._other_ttls_s[pin.by]


def _longest_ttls_s(rules: Sequence[KeyRule]) -> dict[KeySource, float]:
    return {rule.kind.recorded_as: rule.ttl_s for rule in sorted(rules, key=lambda it: it.ttl_s)}


def _issuing(rules: Sequence[KeyRule], *, hashes: bool) -> Iterator[KeyRule]:
    """Yield the rules of a pool whose keys, or whose clients, may depend on one server."""
    yield from rules_for_issued_ids(rules)
    issued_names = {rule.name.lower() for rule in rules if rule.kind.is_issued}
    for place, rule in enumerate(rules):
        is_from_location = rule.kind.names_page and not hashes
        is_session_id = rule.name.lower() in issued_names or is_from_location
        if rule.learn or (is_session_id and not rule.is_shared):
            yield rule
            # The load-balancer cookie of an earlier rule routes the clients of these ids.
            yield from (each for each in rules[:place] if each.by is StickyBy.COOKIE)
