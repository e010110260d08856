"""Turns the outages that `meshlb.core.monitoring.outages` detects into findings with likely causes.

If clients of pool app get errors, a cause may be a dead backend there, or a reload just before.
"""

import re
from collections.abc import Iterator, Sequence
from typing import Final

from meshlb.core.monitoring.outages import EVERY_ROUTE, Outage, TrafficScope
from meshlb.monitoring.findings.finding import ERROR, WARNING, Finding, FindingType
from meshlb.monitoring.rules.blame import describe
from meshlb.monitoring.rules.evidence import Evidence
from meshlb.outcomes import NAME_SERVER, REDIS_PORT, Reason
from meshlb.text.name_lists import NAMES_SHOWN, some
from meshlb.views import iso_time

OUTAGES_MAX: Final = 500
"""The most outages that become findings; each is compared with all other findings."""

CHANGE_BEFORE_S: Final = 120.0
"""A reload, push, upgrade or override is named if an outage began within this time after it."""

OWN_PORTS: Final = {REDIS_PORT: "the Redis port", NAME_SERVER: "the name server"}

EXPLAINS: Final = {
    "certificates": {
        *(Reason.NOT_TLS, Reason.TLS_BROKEN_OFF, Reason.TLS_MISMATCH, Reason.TLS_FAILED),
        *(Reason.OWN_CERT_EXPIRED, Reason.OWN_CERT_REJECTED, Reason.CLIENT_CERT_MISSING),
        *(Reason.CLIENT_CERT_EXPIRED, Reason.CLIENT_CERT_REVOKED, Reason.CLIENT_CERT_UNTRUSTED),
        *(Reason.REVOCATION_LIST, Reason.REVOCATION_LIST_MISSING, Reason.DENIED),
        *(Reason.BACKEND_CERT_EXPIRED, Reason.BACKEND_CERT, Reason.BACKEND_TLS),
        Reason.HOST_UNKNOWN,
    },
    "majority": {Reason.NO_QUORUM},
    "members_missing": {Reason.NO_QUORUM},
    "disk": {Reason.DISK_FAILED},
}
"""The failure reasons that each kind of finding explains, if it names no pool or listener."""

CLIENTS_FAIL: Final = FindingType(
    "errors",
    ERROR,
    "{service}",
    text="Clients of {scope} get errors",
    detail="{reasons} ({failed:,} of {clients:,} failed{where})",
)


def of_outages(evidence: Evidence, others: Sequence[Finding]) -> Iterator[Finding]:
    """Yield a finding for each outage, with those of the `others` that may explain it."""
    for outage in evidence.outages[:OUTAGES_MAX]:
        reasons = "; ".join(map(describe, outage.reasons[:NAMES_SHOWN]))
        common = _common_labels(outage)
        scope = outage.scopes[0]
        causes = [each.sentence for each in others if _explains(each, outage, evidence)]
        where = f"; listener {common.listener}" if common.listener and not scope.listener else ""
        where += f"; backend {common.backend}" if common.backend and not scope.backend else ""
        yield CLIENTS_FAIL(
            severity=WARNING if outage.is_minor else ERROR,
            service="\n".join(outage.service),
            scope=_subject(outage.scopes),
            reasons=reasons,
            failed=outage.failed,
            clients=outage.failed + outage.served,
            where=where,
            since=iso_time(outage.since),
        )._replace(
            about={part: name for part, name in common._asdict().items() if name},
            backends=tuple(
                sorted({(it.pool, it.backend) for it in outage.label_sets if it.backend})
            ),
            causes=(*causes[:NAMES_SHOWN], *_latest_change(evidence, outage)),
        )


def _subject(scopes: Sequence[TrafficScope]) -> str:
    """Return, for instance, "backends s1, s2 of pool app"."""

    def named(part: str, given: Sequence[str]) -> str:
        names = sorted({*given} - {"", EVERY_ROUTE})
        if part == "listener" and names and names[0] in OWN_PORTS:
            return OWN_PORTS[names[0]]
        return f"{part}{'s' * (len(names) > 1)} {some(names)}" if names else ""

    node, listener, route, pool, backend = map(
        named, TrafficScope._fields, zip(*scopes, strict=True)
    )
    groups = ((backend, pool), (route, listener), (node,))
    return " at ".join(filter(None, (" of ".join(filter(None, group)) for group in groups)))


def _common_labels(outage: Outage) -> TrafficScope:
    """Return the listener, route, pool and backend, where all failures have the same one."""
    common = (
        names[0] if len({*names}) == 1 else "" for names in zip(*outage.label_sets, strict=True)
    )
    return TrafficScope(*common)._replace(node="")


def _explains(finding: Finding, outage: Outage, evidence: Evidence) -> bool:
    if finding.kind in ("redundancy", "limits_near"):  # These have done no harm yet.
        return False
    if pool := finding.about.get("pool"):
        return any(label_set.pool == pool for label_set in outage.label_sets)
    if listener := finding.about.get("listener"):
        return any(label_set.listener == listener for label_set in outage.label_sets)
    reasons = map(Reason.find, outage.reasons[:NAMES_SHOWN])
    if finding.severity != ERROR or EXPLAINS.get(finding.kind, set()).isdisjoint(reasons):
        return False
    files = (str(file) for label_set in outage.label_sets for file in evidence.tls_files(label_set))
    return finding.kind != "certificates" or finding.about.get("file", "") in files


def _touches(difference: str, outage: Outage) -> bool:
    """Return whether a line of a reload's `changes` is about a listener or pool that fails."""
    table = difference.partition(".")[0]
    if table in ("listener", "pool"):
        names = (
            label_set.pool if table == "pool" else label_set.listener
            for label_set in outage.label_sets
        )
        return any(re.match(rf'{table}\."?{re.escape(name)}"?[.:]', difference) for name in names)
    return f"[{table}]" == outage.service.listener


def _latest_change(evidence: Evidence, outage: Outage) -> Iterator[str]:
    earliest = iso_time(outage.since - CHANGE_BEFORE_S)
    latest = iso_time(outage.since)
    pools = {label_set.pool for label_set in outage.label_sets}
    for change in reversed(evidence.changes):
        text = change.text
        if isinstance(change.differences, list | tuple):
            own = [each for each in change.differences if _touches(each, outage)]
            is_related = bool(own)
            text = f"A reload changed {', '.join(own)}"
        elif change.pool is not None:
            is_related = change.pool in pools
        elif change.split is not None:
            splits = (it for it in evidence.status.splits if it.name == change.split)
            is_related = any(pool.name in pools for split in splits for pool in split.pools)
        else:
            is_related = True
        if is_related and earliest <= change.at <= latest:
            yield f"Shortly before: {text}"
            return
