"""Decides when an ACME certificate is ordered, and which node may order it.

If every node renewed on its own, the cluster would run into the rate limits of the certificate
authority (CA). So all nodes share one `Issuance` record for each certificate. It says which node
holds the lease to order, when to renew, how long to back off after a failure, and which failing
names were split off. The functions here compute the next record; `node.acme.orders` does the I/O.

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

If the holder dies, another node continues its order after this time.
"""

RENEWAL_FRACTION: Final = 2 / 3
"""The fraction of its lifetime after which a certificate is renewed, as Let's Encrypt recommends.

This applies unless the CA suggests a time through ACME Renewal Information (ARI, RFC 9773).
"""

SHORT_LIFE_MS: Final = 10 * DAY_MS
"""A certificate with a shorter lifetime than this is renewed after half of its lifetime."""

JITTER: Final = 1 / 30
"""The fraction of the lifetime by which a renewal may come earlier.

The time is random, because other clients of the CA renew at round hours.
"""

PAUSES_S: Final = (10, 60, 300, 900, 3_600, 10_800, 21_600, 43_200)
"""The back-off after each consecutive failure; the last value applies to all further failures.

Let's Encrypt lets a name fail five times an hour.
"""

UNREACHABLE_BACKOFF_S: Final = (5, 10, 20, 60, 300, 900, 3_600)
"""Like `PAUSES_S`, for when the CA is unreachable or has an error of its own."""

RETRY_AFTER_S_MAX: Final = 7 * 86_400
"""The longest `Retry-After` of the CA that is honoured; a longer one is cut to this."""

BACKOFF_CAP_S_MIN: Final = 900
"""The lowest cap on the back-off while a certificate that is due for renewal is still valid.

The cap is an eighth of the certificate's remaining lifetime, but never less than this.
"""

POLL_S_MIN, POLL_S_DEFAULT, POLL_S_MAX = 60.0, 6 * 3_600.0, 86_400.0
"""The shortest, default and longest interval between polls for the CA's renewal time (ARI).

The CA may choose the interval within these limits. The default applies if the CA gives no valid
interval (RFC 9773 4.3).
"""

EARLY_RENEWAL_PAUSES_S: Final = (0, 3_600, 21_600, 86_400)
"""The least time until the next order, by how many certificates in a row were replaced early.

A faulty CA may ask for every certificate to be replaced at once, although it issues only a few each
week.
"""

EARLY_RENEWAL_FRACTION: Final = 1 / 3
"""A certificate counts as replaced early if that happens within this fraction of its lifetime."""

RETENTION_MS: Final = 90 * DAY_MS
"""How long an `Issuance` is stored after its last write, or after its certificate has expired."""

SPLIT_PAUSE_MS: Final = SECOND_MS
"""The pause between an order that has failed for some names and the order for the others."""

EXPEDITED_BACKOFF_S: Final = PAUSES_S[:4]
"""The shorter pauses that `shorten_backoff` applies, by the number of failures in a row."""

PERSISTENT_FAILURES: Final = 6
"""The consecutive failures after which a single name, or the pending order, is suspected.

So many failures take more than an hour. A faulty CA may keep failing on just that name or order.
"""

FAULT_CHARACTERS_MAX: Final = 500
"""The most characters of an error message that are stored."""


class CertificatePair(NamedTuple):
    """A certificate chain and its private key, both in PEM format."""

    chain: bytes
    key: bytes
    names: tuple[str, ...] = ()
    """The names for which listeners serve the certificate; empty for all that it has."""


@dataclass(frozen=True, slots=True)
class Issuance:
    """The replicated state of one certificate and of its renewal.

    The names of the fields are the keys of the stored record.
    """

    chain: bytes = b""
    """The chain in PEM format, leaf certificate first; empty until the first one is issued."""
    key: bytes = field(default=b"", repr=False)
    """The private key of the certificate, in PEM format."""
    names: str = ""
    """The names that the certificate is for, in lower case, separated by spaces."""
    begins_ms: int = 0
    """The start of the certificate's validity (`notBefore`)."""
    ends_ms: int = 0
    """The end of the certificate's validity (`notAfter`)."""
    renew_ms: int = 0
    """When to order the next certificate."""
    ask_ms: int = 0
    """When to poll the CA next for its suggested renewal time (ARI); 0 means never."""
    holder: str = ""
    """The node that holds the lease, and so talks to the CA, until `held_until_ms`."""
    held_until_ms: int = 0
    order: str = ""
    """The URL of the pending ACME order; empty if there is none."""
    order_key: bytes = field(default=b"", repr=False)
    """The private key for the order, in PEM format."""
    thumbprint: str = ""
    """The thumbprint of the account's key, which answers HTTP-01 challenges."""
    digests: Mapping[str, bytes] = field(default_factory=dict)
    """The digests that answer TLS-ALPN-01 challenges, by host name."""
    failures: int = 0
    """How many attempts in a row have failed."""
    retry_ms: int = 0
    """The end of the back-off: no node orders before this time."""
    fault: str = ""
    """The error message of the last attempt; empty after a success."""
    apart: str = ""
    """The names that were split off into certificates of their own, after an order had failed.

    Each line has the names of one of these certificates, separated by spaces.
    """
    haste: int = 0
    """How many certificates in a row were replaced early; see `EARLY_RENEWAL_FRACTION`."""
    contact: str = ""
    """The contact address that was registered with the CA."""
    unknown: tuple[tuple[str, Any], ...] = field(default=(), repr=False)
    """The (key, value) pairs that a later release has added; `pack` writes them back."""

    @property
    def kept_until_ms(self) -> int:
        """When the record may expire, unless it is written again."""
        latest = max(self.ends_ms, self.renew_ms, self.retry_ms, self.held_until_ms)
        return latest + RETENTION_MS


_KNOWN_FIELDS: Final = frozenset(each.name for each in fields(Issuance)) - {"unknown"}
"""The fields of a stored record that this release knows."""


def pack(issuance: Issuance) -> bytes:
    """Serialize the record with MessagePack."""
    values = {name: getattr(issuance, name) for name in sorted(_KNOWN_FIELDS)}
    packed: bytes = msgpack.packb(values | dict(issuance.unknown))
    return packed


def unpack(data: bytes) -> Issuance:
    """Deserialize a record; fields added by later releases are kept for `pack`."""
    values: dict[str, Any] = msgpack.unpackb(data)
    unknown = tuple((name, values.pop(name)) for name in list(values) if name not in _KNOWN_FIELDS)
    return Issuance(**values, unknown=unknown)


# What to do next ---------------------------------------------------------------------------


class IssuanceTask(enum.Enum):
    """What a node does about a certificate."""

    WAIT = enum.auto()
    ORDER = enum.auto()
    """Order a certificate, or continue the pending order."""
    POLL_RENEWAL_TIME = enum.auto()
    """Poll the CA for its suggested renewal time (ARI)."""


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

    # An expired certificate is not polled for; 0 means never.
    poll_ms = issuance.ask_ms if now_ms < issuance.ends_ms else 0
    if poll_ms and now_ms >= poll_ms:
        return IssuanceStep(IssuanceTask.POLL_RENEWAL_TIME, now_ms)
    return IssuanceStep(IssuanceTask.WAIT, min(order_ms, poll_ms or order_ms))


def next_order_ms(issuance: Issuance) -> int:
    """Return when the next attempt to order is due."""
    # Without a certificate, or with a pending order, only the back-off delays the attempt.
    due_ms = issuance.renew_ms if issuance.chain and not issuance.order else 0
    return max(due_ms, issuance.retry_ms)


def held(issuance: Issuance, node: NodeName, now_ms: int) -> Issuance | None:
    """Return the record with the lease taken by `node`; None while another node holds it."""
    if issuance.held_until_ms > now_ms and issuance.holder != node:
        return None
    return replace(issuance, holder=node, held_until_ms=now_ms + LEASE_MS)


def shares(hosts: Sequence[str], issuance: Issuance) -> list[tuple[str, ...]]:
    """Divide `hosts` into groups, each of which gets one certificate.

    The first group belongs to `issuance`, and is never empty. The others are the names that were
    split off after failures, and the IP addresses. Addresses are not ordered together with DNS
    names, because public CAs only issue certificates for them that are valid for days.
    """
    split_off = [frozenset(line.split()) for line in issuance.apart.splitlines()]
    # Releases up to 0.2.0.dev0 drop `apart` when they write the record. So treat the hosts that the
    # certificate lacks as split off.
    if issuance.chain and not split_off:
        split_off.append(frozenset(hosts).difference(issuance.names.split()))
    split_off.append(frozenset(host for host in hosts if as_ip(host) is not None))

    remaining = tuple(hosts)
    other_groups = []
    for names in split_off:
        group = tuple(host for host in remaining if host in names)
        if 0 < len(group) < len(remaining):
            other_groups.append(group)
            remaining = tuple(host for host in remaining if host not in names)
    return [remaining, *other_groups]


def release_lease(issuance: Issuance) -> Issuance:
    """Release the lease."""
    return replace(issuance, holder="", held_until_ms=0)


# Recording the result of an attempt --------------------------------------------------------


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
    """Record the certificate that the CA has issued, and schedule its renewal.

    A poll for the CA's suggested renewal time becomes due at once.

    Args:
        begins_ms, ends_ms: the certificate's period of validity.
        draw: a random number from 0 to 1, for the jitter.
    """
    lifetime_ms = ends_ms - begins_ms
    renewal_fraction = RENEWAL_FRACTION if lifetime_ms >= SHORT_LIFE_MS else 1 / 2

    # Back off if the previous certificate is being replaced early in its life.
    early_until_ms = issuance.begins_ms + EARLY_RENEWAL_FRACTION * (
        issuance.ends_ms - issuance.begins_ms
    )
    early_renewals = issuance.haste + 1 if issuance.chain and now_ms < early_until_ms else 0
    pause_s = EARLY_RENEWAL_PAUSES_S[min(early_renewals, len(EARLY_RENEWAL_PAUSES_S) - 1)]
    return replace(
        release_lease(issuance),
        chain=pair.chain,
        key=pair.key,
        names=" ".join(names),
        begins_ms=begins_ms,
        ends_ms=ends_ms,
        renew_ms=begins_ms + round(lifetime_ms * (renewal_fraction - JITTER * draw)),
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
    """Record the CA's response to a poll for the renewal time (ARI).

    Args:
        renew_ms: the time that the CA suggests; None if it suggests none. The CA can bring the
            renewal forward, but cannot delay it into the last tenth of the lifetime.
        ask_after_s: the CA's interval until the next poll; None if it gave none.
    """
    latest_ms = issuance.ends_ms - (issuance.ends_ms - issuance.begins_ms) // 10
    wait_s = (
        POLL_S_DEFAULT if ask_after_s is None else min(max(ask_after_s, POLL_S_MIN), POLL_S_MAX)
    )
    return replace(
        release_lease(issuance),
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
    """Record a failed attempt, and back off.

    Args:
        fault: the error message.
        was_reached: whether the CA has responded, and the error is not one of its own.
        ends_order: whether the pending order can no longer be used.
        retry_after_s: the CA's `Retry-After`; 0 if it sent none.
    """
    pauses = PAUSES_S if was_reached else UNREACHABLE_BACKOFF_S
    pause_s: float = pauses[min(issuance.failures, len(pauses) - 1)]
    if issuance.chain and (remaining_ms := issuance.ends_ms - now_ms) > 0:
        # The closer the certificate is to its expiry, the more often its renewal is tried.
        pause_s = min(pause_s, max(BACKOFF_CAP_S_MIN, remaining_ms / SECOND_MS / 8))
    pause_s = max(pause_s, min(retry_after_s, RETRY_AFTER_S_MAX))
    updated = replace(
        release_lease(issuance),
        failures=issuance.failures + 1,
        retry_ms=now_ms + round(pause_s * SECOND_MS),
        fault=fault[:FAULT_CHARACTERS_MAX],
    )
    if ends_order or updated.failures >= PERSISTENT_FAILURES:
        updated = replace(updated, order="", order_key=b"", digests={})
    return updated


def shorten_backoff(issuance: Issuance, now_ms: int, *, at_once: bool) -> Issuance:
    """Shorten the back-off, because an operator may have fixed the cause of the failures.

    `at_once` skips the back-off altogether; it is set if the operator has changed the settings.
    """
    if not issuance.failures:
        return issuance
    pause_s = (
        0 if at_once else EXPEDITED_BACKOFF_S[min(issuance.failures, len(EXPEDITED_BACKOFF_S)) - 1]
    )
    return replace(issuance, retry_ms=min(issuance.retry_ms, now_ms + pause_s * SECOND_MS))


# When some names fail ----------------------------------------------------------------------


def outcasts(names: Sequence[str], blamed: Collection[str]) -> tuple[str, ...]:
    """Return the names that get a certificate of their own after the CA has refused an order.

    These are the names that the CA's error has `blamed`. If it has blamed none, they are half of
    all names, so that bisection isolates the failing name. The result is empty if no name would
    remain.
    """
    second_half = names[(len(names) + 1) // 2 :]
    split_off = tuple(name for name in names if name in blamed) if blamed else tuple(second_half)
    return split_off if len(split_off) < len(names) else ()


def without(issuance: Issuance, names: Sequence[str], *, soon_ms: int | None = None) -> Issuance:
    """Leave `names` out of the next order, since they have a certificate of their own.

    To order the remaining names after only `SPLIT_PAUSE_MS`, pass the current time as `soon_ms`.
    That replaces any back-off. See also `inherited`.
    """
    split_off = "\n".join(filter(None, [issuance.apart, " ".join(names)]))
    updated = replace(issuance, order="", order_key=b"", digests={}, apart=split_off)
    return updated if soon_ms is None else replace(updated, retry_ms=soon_ms + SPLIT_PAUSE_MS)


def inherited(issuance: Issuance, parent: Issuance, names: Sequence[str]) -> Issuance:
    """Update the record of `names` from `parent`, the record from which they were split off.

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


def stand_ins(
    names: Iterable[str],
    others: Iterable[Issuance],
    now_ms: int,
    preferred: Collection[Issuance] = (),
) -> list[Issuance]:
    """Return a few existing certificates that cover `names` until their own one is issued.

    This way, adding a name to the configuration does not leave the other names without a
    certificate. An expired certificate is chosen only for names that no valid one has. Among the
    valid ones, those in `preferred` come first.
    """
    preferred_chains = {issuance.chain for issuance in preferred}
    uncovered = {*names}
    chosen = []
    candidates = [(frozenset(other.names.split()), other) for other in others if other.chain]
    while candidates := [pair for pair in candidates if uncovered & pair[0]]:
        # Greedy set cover: take the valid certificate with the most uncovered names, and among
        # equals the one that expires last.
        best_names, best = max(
            candidates,
            key=lambda pair: (
                now_ms < pair[1].ends_ms,
                pair[1].chain in preferred_chains,
                len(uncovered & pair[0]),
                pair[1].ends_ms,
            ),
        )
        chosen.append(best)
        uncovered -= best_names
    return chosen


# What listeners serve ----------------------------------------------------------------------


class ChallengeResponse(NamedTuple):
    """The response to an ACME challenge, by which a CA checks that we control a name."""

    thumbprint: str
    """The thumbprint of the account's key (RFC 8555 8.1)."""
    digest: bytes
    """The SHA-256 digest of the key authorization."""


@dataclass(frozen=True, slots=True)
class IssuedCertificates:
    """The certificates that a node's listeners serve, and their responses to ACME challenges."""

    pairs: Mapping[bytes, Sequence[CertificatePair]] = field(default_factory=dict, repr=False)
    """The certificates of each `acme` table of the configuration, by that table's id; default
    first."""
    answers: Mapping[str, Sequence[ChallengeResponse]] = field(default_factory=dict)
    """The responses by lower-case host name, latest last; empty unless a challenge is pending."""


NOTHING_ISSUED: Final = IssuedCertificates()
