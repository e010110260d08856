"""Keeps the pins of a rule with `failover = false` at a backend that cannot be used.

Suppose an MQTT broker restarts with its sessions on disk. A device that went to another broker
meanwhile would never get its queued messages. So its pin stays, and the device is *locked out*: it
is refused until the broker is back, an operator moves the pin, or it expires.

A pin that a client has only just claimed is exempt, because its backend has no session for it. That
backend may have failed before the health checks noticed.

The attempts of a locked-out client must not keep its pin alive, or the `ttl` would never end it.
Three things would: a use of the pin, a claim in its grace period, and its restoration from a
cookie. This module has the tests by which the callers avoid them.

Spec: protocol/spec/pins.md, "Pins without failover".
"""

from collections.abc import Mapping
from typing import Final

from meshlb.core.affinity.keys.session_key import KeyRule
from meshlb.core.affinity.pins.table import StickTable
from meshlb.core.pins.pin import MS_PER_S, Pin, touch_interval_s
from meshlb.core.upstream.balancing import Routable
from meshlb.model import BackendName, SessionKey

NEW_PIN_S: Final = 10.0
"""How far the stamp of a claimed pin may be from this node's time, if the claim has made that pin.

A claim may also return an old pin that this process could not see. The stamp may come from another
member's clock, and `meshlb status` reports clocks that differ by more than this.
"""

GRACE_MARGIN_S: Final = 1.0
"""How much later a pin's grace period may end at another member, since each delivery adds time."""


def is_just_made(pin: Pin, now: float) -> bool:
    """Return whether the claim that has returned `pin` may have made it."""
    return abs(now - pin.stamp_ms / MS_PER_S) < NEW_PIN_S


def locks_out(rule: KeyRule, backends: Mapping[BackendName, Routable], name: BackendName) -> bool:
    """Return whether the sessions of `rule` at the backend `name` can neither use nor leave it."""
    if rule.fails_over or (backend := backends.get(name)) is None:
        return False
    return backend.keeps_pins and not backend.accepts_pinned


def pin_until_grace_ends(
    table: StickTable, rule: KeyRule, key: SessionKey, now: float
) -> Pin | None:
    """Return the pin of `key` if it is live, or if a claim might still renew it."""
    pin = table.look_up(key, now - touch_interval_s(rule.ttl_s) - GRACE_MARGIN_S)
    return pin if pin is not None and now < pin.ends_at else None
