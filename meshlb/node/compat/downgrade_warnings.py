"""Warns of a downgrade to 0.4.1, which knows no rotation of secrets and credentials."""

import math
import time
from collections.abc import Iterable, Iterator

from meshlb.cluster.secrets import ClusterKeys
from meshlb.core.affinity.keys.session_key import KeyRule


def downgrade_warnings(
    release: str,
    keys: ClusterKeys | None,
    cookie_rules: Iterable[KeyRule],
    unfinished_rotations: Iterable[str],
) -> Iterator[str]:
    """Yield warnings about a downgrade to `release`; only 0.4.1 has any.

    Args:
        cookie_rules: the sticky rules that set a load-balancer cookie.
        unfinished_rotations: the labels of the credentials whose rotation is not finished.
    """
    if release != "0.4.1":
        return
    if keys is not None and keys.retired_at_s:
        now_s = keys.clock_ms() / 1_000
        for advice in _cookie_advice(cookie_rules, min(keys.retired_at_s, now_s + 1), now_s):
            yield f"meshlb {release} cannot read the cookies of a replaced secret, so {advice}"
    for label in unfinished_rotations:
        yield (
            f"meshlb {release} cannot continue a rotation, so clients may be locked out; first run"
            f" `meshlb keys rotate {label} --finish`"
        )


def _cookie_advice(rules: Iterable[KeyRule], retired_at_s: float, now_s: float) -> Iterator[str]:
    """Yield which clients may still depend on a retired secret's cookies, and what helps them."""
    # The rules under which a cookie from before the retirement is not too old yet.
    affected_rules = [rule for rule in rules if retired_at_s + (rule.max_age_s or math.inf) > now_s]
    if not affected_rules:
        return

    # A cookie with `outlives_pin` restores its session however long that was idle. `reseal_s` is
    # the age at which a cookie is set again.
    # When the last such cookie of an idle client stops being valid.
    until_s = retired_at_s + max(
        min(
            rule.max_age_s or math.inf,
            math.inf if rule.cookie.outlives_pin else rule.ttl_s + rule.reseal_s,
        )
        for rule in affected_rules
    )
    warning = "clients that have not been back since may lose their backend"
    if until_s == math.inf:
        yield f"{warning}; some sessions never expire, so wait until your clients have been back"
    elif until_s > now_s:
        # The seconds are not shown, so round up to the next minute.
        until = time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(until_s + 60))
        yield f"{warning}; if you can, wait until {until}"
    # Such clients keep their stick-table entries alive, and no node knows which cookie they have.
    yield (
        "clients that ignore new cookies, or have only kept a WebSocket or stream open since, may"
        " lose their backend however long you wait; to make the latter reconnect, first restart"
        " each node once"
    )
