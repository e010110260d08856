"""Decides which sessions move when an operator rebalances a pool's backends.

Suppose three equal backends have 6, 3 and 0 sessions. Their *changes* are then -3, 0 and +3: three
sessions of the first move to the last, and no other session moves.
"""

from collections.abc import Mapping, Sequence

from meshlb.core.affinity.rule_order import rules_handed_out
from meshlb.core.affinity.session_key import KeyRule
from meshlb.model import BackendName, KeySource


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


def movable_sources(of_pools: Sequence[Sequence[KeyRule]], *, hashes: bool) -> set[KeySource]:
    """Return the sources of the pins that cannot stand for an id which a server has issued.

    A pin records no more than its source. So a `header` rule next to a `cookie` rule, which also
    follows `Mcp-Session-Id`, keeps all its pins.
    """
    rules = [rule for each in of_pools for rule in each]
    issued = [rule for each in of_pools for rule in rules_handed_out(each)]
    issued_names = {rule.name.lower() for rule in rules if rule.kind.is_issued}
    for rule in rules:
        is_from_location = rule.kind.names_page and not hashes
        is_session_id = rule.name.lower() in issued_names or is_from_location
        if rule.learn or (is_session_id and not rule.is_shared):
            issued.append(rule)
    return {r.kind.recorded_as for r in rules} - {r.kind.recorded_as for r in issued}
