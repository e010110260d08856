"""Decides when an ACME certificate is ordered, and which node may order it.

If every node renewed on its own, the cluster would run into the rate limits of the certificate
*authority*. So all nodes share one `Issuance` record for each certificate. It says which node holds
the lease to order, when to renew, how long to back off after a failure, and which failing names
were split off. The functions here compute the next record; `node.acme.orders` does the I/O.

Times are in milliseconds since 1970, by the clock that all members share.

A node asks `next_step` what is due, and takes the lease with `held`. It records the result with
`issued`, `advised` or `failed`, each of which releases the lease. If only some names fail,
`outcasts` picks them, `without` splits them off, and `inherited` starts their own record.
"""

import enum
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import field, fields, replace
from typing import Any, Final, NamedTuple

import msgpack

from meshlb.core.protocols.http.forwarded import as_ip
from meshlb.model import NodeName
from meshlb.records import dataclass

SECOND_MS: Final = 1_000
DAY_MS: Final = 86_400 * SECOND_MS

LEASE_MS: Final = 10 * SECOND_MS
"""How long a node's exclusive lease to order a certificate lasts unless it is renewed.

If it dies, another node continues its order after this time.
"""

RENEWED_AT: Final = 2 / 3
"""The part of its lifetime after which a certificate is renewed, as Let's Encrypt recommends.

This applies if the authority says nothing about it.
"""

SHORT_LIFE_MS: Final = 10 * DAY_MS
"""The lifetime below which a certificate is renewed after half of it."""

JITTER: Final = 1 / 30
"""The part of the lifetime by which a renewal may come earlier.

The time is random, because others renew at round hours.
"""

PAUSES_S: Final = (10, 60, 300, 900, 3_600, 10_800, 21_600, 43_200)
"""The pause after each failure in a row; the last one applies to all further failures.

Let's Encrypt lets a name fail five times an hour.
"""

UNREACHED_PAUSES_S: Final = (5, 10, 20, 60, 300, 900, 3_600)
"""The pauses after failures to reach the authority, and after its own failures."""

PAUSE_S_MAX: Final = 7 * 86_400
"""The longest pause that an authority can ask for; it is asked again then, whatever it wanted."""

URGENT_PAUSE_S_MIN: Final = 900
"""The lowest limit of the pauses while a certificate that is due for renewal is still served.

The limit is an eighth of what is left of its lifetime, but never less than this.
"""

ASK_S_MIN, ASK_S_USUAL, ASK_S_MAX = 60.0, 6 * 3_600.0, 86_400.0
"""The shortest, usual and longest pause between questions to the authority about when to renew.

The authority may choose the pause within these limits. The usual one applies if it says nothing
that can be understood (RFC 9773 4.3).
"""

EARLY_RENEWAL_PAUSES_S: Final = (0, 3_600, 21_600, 86_400)
"""The least time until the next order, by how many certificates in a row were replaced early.

A faulty authority may want every certificate replaced at once, while it allows only some each week.
"""

EARLY_PART: Final = 1 / 3
"""A certificate counts as replaced early within this first part of its lifetime."""

KEPT_MS: Final = 90 * DAY_MS
"""How long the value is kept after it was last written, or after its certificate has expired."""

SPLIT_PAUSE_MS: Final = SECOND_MS
"""The pause between an order that has failed for some names and the order for the others."""

RETRY_PAUSES_S: Final = PAUSES_S[:4]
"""The shorter pauses that `expedited` applies, by the number of failures in a row."""

PERSISTENT_FAILURES: Final = 6
"""The failures in a row after which one name, or the order under way, is suspected as the cause.

They take more than an hour. A faulty authority may keep failing on just that name or order.
"""

FAULT_CHARACTERS_MAX: Final = 500
"""The most characters that are kept of a failure's text."""


class CertificatePair(NamedTuple):
    """A certificate chain and its private key, both in PEM format."""

    chain: bytes
    key: bytes


@dataclass(frozen=True, slots=True)
class Issuance:
    """One certificate, the order of its successor, and the node that takes care of it."""

    chain: bytes = b""
    """The chain in PEM format, the server's own certificate first; empty before there is any."""
    key: bytes = field(default=b"", repr=False)
    """The private key of the certificate, in PEM format."""
    names: str = ""
    """The names that the certificate is for, in lower case, separated by spaces."""
    begins_ms: int = 0
    ends_ms: int = 0
    renew_ms: int = 0
    """When to order the next certificate."""
    ask_ms: int = 0
    """When to ask the authority again whether to renew the certificate earlier; 0: never."""
    holder: str = ""
    """The node that deals with the authority until `held_until_ms`."""
    held_until_ms: int = 0
    order: str = ""
    """The URL of the order under way; empty if there is none."""
    order_key: bytes = field(default=b"", repr=False)
    """The private key for the order, in PEM format."""
    thumbprint: str = ""
    """The thumbprint of the account's key, which answers HTTP-01 challenges."""
    digests: Mapping[str, bytes] = field(default_factory=dict)
    """The digests that answer TLS-ALPN-01 challenges, by host name."""
    failures: int = 0
    """How many attempts in a row have failed."""
    retry_ms: int = 0
    """The time before which nobody orders."""
    fault: str = ""
    """Why the last attempt has failed; empty after a success."""
    apart: str = ""
    """Names that have certificates of their own since an order with them has failed.

    Each line has the names of one of these certificates, separated by spaces.
    """
    haste: int = 0
    """How many certificates in a row were replaced early; see `EARLY_PART`."""
    contact: str = ""
    """The contact address that the authority was given."""
    unknown: tuple[tuple[str, Any], ...] = field(default=(), repr=False)
    """The (key, value) pairs that a later release has added; `pack` writes them back."""

    @property
    def kept_until_ms(self) -> int:
        """When the record may expire, unless it is written again."""
        latest = max(self.ends_ms, self.renew_ms, self.retry_ms, self.held_until_ms)
        return latest + KEPT_MS


_NAMES: Final = frozenset(each.name for each in fields(Issuance)) - {"unknown"}


def pack(issuance: Issuance) -> bytes:
    """Serialize the record with MessagePack."""
    known = {name: getattr(issuance, name) for name in sorted(_NAMES)}
    packed: bytes = msgpack.packb(known | dict(issuance.unknown))
    return packed


def unpack(data: bytes) -> Issuance:
    """Return the value from its bytes; fields added by later releases are kept for `pack`."""
    known: dict[str, Any] = msgpack.unpackb(data)
    unknown = tuple((name, known.pop(name)) for name in list(known) if name not in _NAMES)
    return Issuance(**known, unknown=unknown)


# What is next ------------------------------------------------------------------------------


class IssuanceTask(enum.Enum):
    """What a node does about a certificate."""

    WAIT = enum.auto()
    ORDER = enum.auto()
    """Order a certificate, or continue the order under way."""
    ASK = enum.auto()
    """Ask the authority when the certificate should be renewed."""


class IssuanceStep(NamedTuple):
    """The next task, and when it is due."""

    task: IssuanceTask
    at_ms: int


def next_step(issuance: Issuance, node: NodeName, now_ms: int) -> IssuanceStep:
    """Return what `node` has to do now; with `WAIT`, also when it should check again."""
    if issuance.held_until_ms > now_ms and issuance.holder != node:
        return IssuanceStep(IssuanceTask.WAIT, issuance.held_until_ms)
    order_ms = next_order_ms(issuance)
    if now_ms >= order_ms:
        return IssuanceStep(IssuanceTask.ORDER, now_ms)
    ask_ms = issuance.ask_ms if now_ms < issuance.ends_ms else 0
    if ask_ms and now_ms >= ask_ms:
        return IssuanceStep(IssuanceTask.ASK, now_ms)
    return IssuanceStep(IssuanceTask.WAIT, min(order_ms, ask_ms or order_ms))


def next_order_ms(issuance: Issuance) -> int:
    """Return when the next attempt begins."""
    due_ms = issuance.renew_ms if issuance.chain and not issuance.order else 0
    return max(due_ms, issuance.retry_ms)


def held(issuance: Issuance, node: NodeName, now_ms: int) -> Issuance | None:
    """Give `node` the lease; return None while another node holds it."""
    if issuance.held_until_ms > now_ms and issuance.holder != node:
        return None
    return replace(issuance, holder=node, held_until_ms=now_ms + LEASE_MS)


def shares(hosts: Sequence[str], issuance: Issuance) -> list[tuple[str, ...]]:
    """Divide `hosts` among certificates; the first share is for `issuance`, and never empty.

    IP addresses are not ordered together with DNS names, because public authorities only issue
    certificates for them that are valid for days.
    """
    split_off = [frozenset(line.split()) for line in issuance.apart.splitlines()]
    # A release up to 0.2.0.dev0 also writes the value, and drops `apart`.
    if issuance.chain and not split_off:
        split_off.append(frozenset(hosts).difference(issuance.names.split()))
    split_off.append(frozenset(host for host in hosts if as_ip(host) is not None))
    own = tuple(hosts)
    others = []
    for names in split_off:
        share = tuple(host for host in own if host in names)
        if 0 < len(share) < len(own):
            others.append(share)
            own = tuple(host for host in own if host not in names)
    return [own, *others]


def released(issuance: Issuance) -> Issuance:
    """Release the lease."""
    return replace(issuance, holder="", held_until_ms=0)


# What has happened -------------------------------------------------------------------------


def issued(
    issuance: Issuance,
    pair: CertificatePair,
    names: Sequence[str],
    now_ms: int,
    *,
    begins_ms: int,
    ends_ms: int,
    draw: float,
) -> Issuance:
    """Store the certificate that the authority has issued; `draw` is a random number from 0 to 1.

    The next question to the authority is when it wants the certificate renewed.
    """
    life_ms = ends_ms - begins_ms
    part = RENEWED_AT if life_ms >= SHORT_LIFE_MS else 1 / 2
    early_until_ms = issuance.begins_ms + EARLY_PART * (issuance.ends_ms - issuance.begins_ms)
    early_renewals = issuance.haste + 1 if issuance.chain and now_ms < early_until_ms else 0
    pause_s = EARLY_RENEWAL_PAUSES_S[min(early_renewals, len(EARLY_RENEWAL_PAUSES_S) - 1)]
    return replace(
        released(issuance),
        chain=pair.chain,
        key=pair.key,
        names=" ".join(names),
        begins_ms=begins_ms,
        ends_ms=ends_ms,
        renew_ms=begins_ms + round(life_ms * (part - JITTER * draw)),
        ask_ms=now_ms,
        order="",
        order_key=b"",
        digests={},
        failures=0,
        retry_ms=now_ms + pause_s * SECOND_MS if pause_s else 0,
        fault="",
        haste=early_renewals,
    )


def advised(
    issuance: Issuance, now_ms: int, *, renew_ms: int | None, ask_after_s: float | None
) -> Issuance:
    """Store the authority's answer to the question when the certificate should be renewed.

    Args:
        renew_ms: the time that it has named; None if it has named none. The authority can bring the
            renewal forward, but not delay it so much that the certificate may expire.
        ask_after_s: how soon it wants to be asked again; None if it has not said.
    """
    latest_ms = issuance.ends_ms - (issuance.ends_ms - issuance.begins_ms) // 10
    wait_s = ASK_S_USUAL if ask_after_s is None else min(max(ask_after_s, ASK_S_MIN), ASK_S_MAX)
    return replace(
        released(issuance),
        renew_ms=issuance.renew_ms if renew_ms is None else min(renew_ms, latest_ms),
        ask_ms=now_ms + round(wait_s * SECOND_MS),
    )


def failed(
    issuance: Issuance,
    fault: str,
    now_ms: int,
    *,
    was_reached: bool,
    ends_order: bool,
    retry_after_s: float = 0.0,
) -> Issuance:
    """Record a failed attempt.

    Args:
        was_reached: whether the authority has answered, and is not at fault itself.
        ends_order: whether the order under way is of no more use.
        retry_after_s: how long the authority wants to be left alone; 0 if it has not said.
    """
    pauses = PAUSES_S if was_reached else UNREACHED_PAUSES_S
    pause_s: float = pauses[min(issuance.failures, len(pauses) - 1)]
    if issuance.chain and (left_ms := issuance.ends_ms - now_ms) > 0:
        pause_s = min(pause_s, max(URGENT_PAUSE_S_MIN, left_ms / SECOND_MS / 8))
    pause_s = max(pause_s, min(retry_after_s, PAUSE_S_MAX))
    after = replace(
        released(issuance),
        failures=issuance.failures + 1,
        retry_ms=now_ms + round(pause_s * SECOND_MS),
        fault=fault[:FAULT_CHARACTERS_MAX],
    )
    if ends_order or after.failures >= PERSISTENT_FAILURES:
        after = replace(after, order="", order_key=b"", digests={})
    return after


def expedited(issuance: Issuance, now_ms: int, *, at_once: bool) -> Issuance:
    """Retry sooner, because an operator may have fixed what has failed.

    `at_once` says that the operator has changed the settings.
    """
    if not issuance.failures:
        return issuance
    pause_s = 0 if at_once else RETRY_PAUSES_S[min(issuance.failures, len(RETRY_PAUSES_S)) - 1]
    return replace(issuance, retry_ms=min(issuance.retry_ms, now_ms + pause_s * SECOND_MS))


# When some names fail ----------------------------------------------------------------------


def outcasts(names: Sequence[str], blamed: Collection[str]) -> tuple[str, ...]:
    """Return the names that get a certificate of their own after the authority refused an order.

    These are the names that it has `blamed`. If it has blamed none, they are half of all names, so
    that bisection isolates the failing name. There are none if no name would be left.
    """
    half = names[(len(names) + 1) // 2 :]
    found = tuple(name for name in names if name in blamed) if blamed else tuple(half)
    return found if len(found) < len(names) else ()


def without(issuance: Issuance, names: Sequence[str], *, soon_ms: int | None = None) -> Issuance:
    """Leave `names` out of the next order, since they have a certificate of their own.

    To order the remaining names after only `SPLIT_PAUSE_MS`, pass the current time as `soon_ms`.
    That replaces any back-off. See also `inherited`.
    """
    split_off = "\n".join(filter(None, [issuance.apart, " ".join(names)]))
    after = replace(issuance, order="", order_key=b"", digests={}, apart=split_off)
    return after if soon_ms is None else replace(after, retry_ms=soon_ms + SPLIT_PAUSE_MS)


def inherited(issuance: Issuance, parent: Issuance, names: Sequence[str]) -> Issuance:
    """Return what is known of the certificate for `names` alone, which were a part of `parent`.

    The certificate of `parent` serves them until they have another one, or until it expires.
    """
    issuance = replace(issuance, failures=max(issuance.failures, parent.failures))
    if not parent.chain or parent.ends_ms <= issuance.ends_ms:
        return issuance
    return replace(
        issuance,
        chain=parent.chain,
        key=parent.key,
        names=" ".join(names),
        begins_ms=parent.begins_ms,
        ends_ms=parent.ends_ms,
        renew_ms=0,
        ask_ms=0,
    )


def stand_ins(names: Iterable[str], others: Iterable[Issuance]) -> list[Issuance]:
    """Return few existing certificates that cover `names` until their own one is issued.

    So adding a name to the configuration does not leave the other names without a certificate.
    """
    uncovered, found = {*names}, []
    candidates = [(frozenset(each.names.split()), each) for each in others if each.chain]
    while candidates:
        best = max(candidates, key=lambda each: (len(uncovered & each[0]), each[1].ends_ms))
        if not uncovered & best[0]:
            break
        found.append(best[1])
        uncovered -= best[0]
    return found


# What listeners need of it -----------------------------------------------------------------


class ChallengeResponse(NamedTuple):
    """The answer to an authority that checks whether a name is ours."""

    thumbprint: str
    """The thumbprint of the account's key (RFC 8555 8.1)."""
    digest: bytes
    """The SHA-256 digest of the key authorization.

    It is empty if the node that deals with the authority has a release up to 0.2.0.dev0, which does
    not report it; then any request of the authority is answered.
    """


@dataclass(frozen=True, slots=True)
class IssuedCertificates:
    """The certificates that a node's listeners serve, and their answers to authorities."""

    pairs: Mapping[bytes, Sequence[CertificatePair]] = field(default_factory=dict, repr=False)
    """The certificates by the `ident` of a listener's `acme`; the first one is the default."""
    answers: Mapping[str, Sequence[ChallengeResponse]] = field(default_factory=dict)
    """The answers by name, in lower case, the latest last; empty unless authorities ask."""


NOTHING_ISSUED: Final = IssuedCertificates()
