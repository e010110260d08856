"""The monitoring rules for sticky pools whose sessions do not stay on one backend.

A room is split if its connections are at several backends.
"""

from collections.abc import Iterable, Iterator, Mapping
from typing import Final

from meshlb.core.affinity.diagnosis.rule_check import RuleCheck
from meshlb.core.affinity.diagnosis.samples import RuleFlaw
from meshlb.core.affinity.keys.session_key import KeyRule
from meshlb.monitoring.findings.finding import ERROR, WARNING, Finding, FindingType
lazy from meshlb.upstream.pool import Pool

_FLAW_DETAILS: Final = {
    RuleFlaw.WRONG_NAME: "backends set the cookie {cookie}, but the rule looks for {keys}",
    RuleFlaw.TAKEN_NAME: "backends set the cookie {cookie}, but never get it back, as meshlb uses"
    ' that name for its own; write by = "app-cookie", or choose another name',
    RuleFlaw.KEY_MISSING: "the rule looks for {keys}, but requests of a session come without it",
    RuleFlaw.KEY_CHANGES: "the rule looks for {keys}, which changes between a client's requests",
    RuleFlaw.EXPIRES_EARLY: "pins expire while clients still use the cookie {cookie};"
    " raise the rule's ttl or max_age",
    RuleFlaw.SHARED_ADDRESS: "clients share the address of a proxy, and so one backend;"
    " add that proxy to the listener's trusted_proxies",
    RuleFlaw.NOT_RETURNED: "the cookie {cookie} does not come back; a CDN or proxy may remove it",
    RuleFlaw.CROSS_SITE: "requests from other sites lack the cookie {cookie};"
    " it needs SameSite=None",
    RuleFlaw.NEEDS_TLS: "the cookie {cookie} is Secure, but clients use plain HTTP",
    RuleFlaw.NEEDS_SECURE: "browsers refuse the cookie {cookie}, as SameSite=None needs Secure",
    RuleFlaw.WRONG_DOMAIN: "the Domain of the cookie {cookie} does not cover the requested host",
    RuleFlaw.WRONG_PATH: "the Path of the cookie {cookie} does not cover the requested pages",
    RuleFlaw.UNKNOWN_SERVER: "the old proxy's cookie {cookie} names no backend, so users who change"
    " proxies are logged out; list each backend with its cookie in old_proxy.server",
}

NOT_STICKY: Final = {
    flaw: FindingType(
        "stickiness",
        WARNING,
        "{pool}",
        text="The sticky rule of pool {pool} does not work",
        detail=_FLAW_DETAILS[flaw],
    )
    for flaw in RuleFlaw
}

OTHER_PROTOCOL: Final = FindingType(
    "stickiness",
    WARNING,
    "{pool}",
    text="The sticky rule of pool {pool} does not work",
    detail="the rule looks for {keys}, but nearly all connections ({count} at this node in the last"
    " minutes) begin with TLS or another protocol; give the listener `tls`, or use `source-ip`",
)

DUPLICATE_IDS: Final = FindingType(
    "duplicate_ids",
    WARNING,
    "{pool}",
    text="Backends of pool {pool} issue the same ids",
    detail="{count} at this node in the last minutes; their requests go to the first issuer",
)

SPLIT_ROOM: Final = FindingType(
    "split_rooms",
    WARNING,
    "{pool}",
    text="Some connections of pool {pool} are at another backend than their pin",
    detail="{count} at this node; if clients share the key {key}, as in a room or a document,"
    " set shared = true in its sticky rule",
)
SPLIT_ROOM_NOT_CLOSED: Final = SPLIT_ROOM.stage(
    WARNING,
    SPLIT_ROOM.text,
    detail="{count} at this node could not be closed; look for a stuck process",
)

ROOMS_REFUSED: Final = FindingType(
    "rooms_refused",
    ERROR,
    "This node refuses rooms, because it is cut off from other nodes and from a backend",
    detail="the others may have moved these rooms; repair the network, or run `meshlb forget` for"
    " nodes that will not return",
)

SPLIT_ROOM_DELAY_S: Final = 10.0
"""How long connections may be at another backend than their pin, as during `drain --move`."""

NOT_CLOSED_DELAY_S: Final = 90.0
"""The same limit for a sticky rule with `shared = true`.

Such a rule closes the misplaced connections itself, but lets a slow gRPC call finish.
"""


def split_room_findings(misplaced: Iterable[tuple[str, KeyRule, int]]) -> Iterator[Finding]:
    """Yield a finding for each pool where clients that share a key may be on different backends.

    Each item of `misplaced` has a pool, a sticky rule, and the number of its connections that are
    at another backend than their pin.
    """
    findings_by_pool: dict[str, Finding] = {}
    for pool, rule, count in misplaced:
        if rule.is_shared:
            findings_by_pool[pool] = SPLIT_ROOM_NOT_CLOSED(
                pool=pool, count=count, after_s=NOT_CLOSED_DELAY_S
            )
        elif not rule.kind.is_personal:  # A key that belongs to one user cannot name a room.
            findings_by_pool[pool] = SPLIT_ROOM(
                pool=pool, count=count, key=rule.key_description, after_s=SPLIT_ROOM_DELAY_S
            )
    yield from findings_by_pool.values()


def stickiness_findings(checks: Mapping[str, RuleCheck]) -> Iterator[Finding]:
    """Yield a finding for each pool whose traffic shows that its sticky rule does not work."""
    for pool, check in checks.items():
        if check.fault is not None:
            keys = [rule.key_description for rule in check.rules]
            yield NOT_STICKY[check.fault.flaw](pool=pool, cookie=check.fault.cookie, keys=keys)


def other_protocol_findings(counts: Mapping[Pool, int]) -> Iterator[Finding]:
    """Yield a finding for each pool whose `mqtt` or `rdp` rule cannot read what clients send."""
    for pool, count in counts.items():
        keys = [rule.key_description for rule in pool.rules if rule.kind.read_first_bytes]
        yield OTHER_PROTOCOL(pool=pool.name, keys=keys, count=count)


def duplicate_id_findings(counts: Mapping[str, int]) -> Iterator[Finding]:
    """Yield a finding for each pool where a `learn` rule got one session id from two backends."""
    for pool, count in counts.items():
        yield DUPLICATE_IDS(pool=pool, count=count)
