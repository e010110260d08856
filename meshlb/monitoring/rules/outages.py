"""Turns the outages that `meshlb.core.monitoring.outages` detects into findings with likely causes.

If clients of the pool `app` get errors, a cause may be a dead backend there, or a reload just
before. An outage has `label_sets`: the combinations of node, listener, route, pool and backend at
which most of its clients fail. Its `service` is the pool, route or listener that it is counted for,
and its `scopes` locate it best, such as two backends of that pool.
"""

import re
from collections.abc import Iterator, Sequence
from typing import Final

from meshlb.core.monitoring.outages import EVERY_ROUTE, Outage, TrafficScope
from meshlb.monitoring.findings.finding import ERROR, WARNING, Finding, FindingType
from meshlb.monitoring.rules.blame import describe
from meshlb.monitoring.rules.evidence import Evidence
from meshlb.outcomes import NAME_SERVER, REDIS_PORT, Reason
from meshlb.text.name_lists import NAMES_SHOWN, shortened_list
from meshlb.views import iso_time

OUTAGES_MAX: Final = 500
"""The most outages that become findings, because each is compared with all other findings."""

RECENT_CHANGE_S: Final = 120.0
"""A reload, push, upgrade or override is named if an outage began within this time after it."""

BUILT_IN_LISTENERS: Final = {REDIS_PORT: "the Redis port", NAME_SERVER: "the name server"}
"""The descriptions of meshlb's own services, by the names under which they count as listeners."""

EXPLAINED_REASONS: Final = {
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
"""The failure reasons that a finding of each kind explains, if it names no pool or listener."""

CLIENTS_FAIL: Final = FindingType(
    "errors",
    ERROR,
    "{service}",
    text="Clients of {scope} get errors",
    detail="{reasons} ({failed:,} of {clients:,} failed{where})",
)


def outage_findings(evidence: Evidence, others: Sequence[Finding]) -> Iterator[Finding]:
    """Yield a finding for each outage; its causes are those of `others` that may explain it."""
    for outage in evidence.outages[:OUTAGES_MAX]:
        reasons = "; ".join(map(describe, outage.reasons[:NAMES_SHOWN]))
        common = _common_labels(outage)
        scope = outage.scopes[0]
        causes = [other.sentence for other in others if _explains(other, outage, evidence)]
        # Name the listener and the backend that all failures share, unless the scope already does.
        where = f"; listener {common.listener}" if common.listener and not scope.listener else ""
        where += f"; backend {common.backend}" if common.backend and not scope.backend else ""
        yield CLIENTS_FAIL(
            # In a minor outage, the usual clients may still get what they came for.
            severity=WARNING if outage.is_minor else ERROR,
            service="\n".join(outage.service),
            scope=_describe_scopes(outage.scopes),
            reasons=reasons,
            failed=outage.failed,
            clients=outage.failed + outage.served,
            where=where,
            since=iso_time(outage.since),
        )._replace(
            about={label: name for label, name in common._asdict().items() if name},
            backends=tuple(
                sorted(
                    {
                        (labels.pool, labels.backend)
                        for labels in outage.label_sets
                        if labels.backend
                    }
                )
            ),
            causes=(*causes[:NAMES_SHOWN], *_describe_preceding_change(evidence, outage)),
        )


def _describe_scopes(scopes: Sequence[TrafficScope]) -> str:
    """Return where an outage is, in words such as "backends s1, s2 of pool app"."""

    def describe_label(label: str, values: Sequence[str]) -> str:
        """Return words such as "backends s1, s2"; empty if no scope names a value."""
        # `EVERY_ROUTE` is a pseudo-route that stands for a whole listener.
        names = sorted({*values} - {"", EVERY_ROUTE})
        if label == "listener" and names and names[0] in BUILT_IN_LISTENERS:
            return BUILT_IN_LISTENERS[names[0]]
        return f"{label}{'s' * (len(names) > 1)} {shortened_list(names)}" if names else ""

    # `zip` turns the scopes into one tuple of values for each label.
    node, listener, route, pool, backend = map(
        describe_label, TrafficScope._fields, zip(*scopes, strict=True)
    )
    # The full form is "BACKEND of POOL at ROUTE of LISTENER at NODE"; empty parts are left out.
    groups = ((backend, pool), (route, listener), (node,))
    return " at ".join(filter(None, (" of ".join(filter(None, group)) for group in groups)))


def _common_labels(outage: Outage) -> TrafficScope:
    """Return the listener, route, pool and backend that all failures share; others are empty."""
    common = (
        names[0] if len({*names}) == 1 else "" for names in zip(*outage.label_sets, strict=True)
    )
    return TrafficScope(*common)._replace(node="")


def _explains(finding: Finding, outage: Outage, evidence: Evidence) -> bool:
    """Return whether `finding` is a likely cause of `outage`."""
    if finding.kind in ("redundancy", "limits_near"):  # These early warnings have done no harm yet.
        return False
    if pool := finding.about.get("pool"):
        return any(label_set.pool == pool for label_set in outage.label_sets)
    if listener := finding.about.get("listener"):
        return any(label_set.listener == listener for label_set in outage.label_sets)

    # A finding about the whole node has to be an error that fits the reasons why clients fail.
    reasons = map(Reason.find, outage.reasons[:NAMES_SHOWN])
    if finding.severity != ERROR or EXPLAINED_REASONS.get(finding.kind, set()).isdisjoint(reasons):
        return False
    # A certificate also has to be one that the failing listener or pool uses.
    if finding.kind == "certificates":
        return finding.about.get("file", "") in _tls_files(outage, evidence)
    return True


def _tls_files(outage: Outage, evidence: Evidence) -> set[str]:
    """Return the certificates, CAs and revocation lists of the listeners or pools that fail."""
    return {str(file) for label_set in outage.label_sets for file in evidence.tls_files(label_set)}


def _only_failing_backends(outage: Outage) -> set[str]:
    """Return the backends that fail while the rest of their pool serves, if there are any."""
    return {scope.backend for scope in outage.scopes if scope.backend}


def _concerns_outage(difference: str, outage: Outage) -> bool:
    """Return whether a change of the configuration concerns a listener or pool that fails.

    `difference` is a line of a reload's `changes`. It begins with the option's path in the TOML
    file, such as `pool.app.`.
    """
    table = difference.partition(".")[0]
    if backend := re.match(r'pool\.[^:]*?\.backend\.(?:"([^"]*)"|([^.:]*))', difference):
        suspects = _only_failing_backends(outage)
        if suspects and (backend[1] or backend[2]) not in suspects:
            return False
    if table in ("listener", "pool"):
        names = (
            label_set.pool if table == "pool" else label_set.listener
            for label_set in outage.label_sets
        )
        return any(re.match(rf'{table}\."?{re.escape(name)}"?[.:]', difference) for name in names)
    # The Redis port and the name server count as the listeners `[redis]` and `[dns]`.
    return f"[{table}]" == outage.service.listener


def _describe_preceding_change(evidence: Evidence, outage: Outage) -> Iterator[str]:
    """Yield a sentence about the latest related change shortly before the outage, if any."""
    earliest = iso_time(outage.since - RECENT_CHANGE_S)
    latest = iso_time(outage.since)
    pools = {label_set.pool for label_set in outage.label_sets}
    suspects = _only_failing_backends(outage)
    for change in reversed(evidence.changes):
        text = change.text
        if isinstance(change.differences, list | tuple):
            related_differences = [
                difference
                for difference in change.differences
                if _concerns_outage(difference, outage)
            ]
            is_related = bool(related_differences)
            text = f"A reload changed {', '.join(related_differences)}"
        elif change.pool is not None:
            is_elsewhere = suspects and change.backends and suspects.isdisjoint(change.backends)
            is_related = change.pool in pools and not is_elsewhere
        elif change.split is not None:
            splits = (split for split in evidence.status.splits if split.name == change.split)
            is_related = any(pool.name in pools for split in splits for pool in split.pools)
        elif change.certificates is not None:
            reasons = map(Reason.find, outage.reasons)
            is_related = not EXPLAINED_REASONS["certificates"].isdisjoint(reasons)
            if change.certificates and _tls_files(outage, evidence).isdisjoint(change.certificates):
                is_related = False
        else:  # An upgrade can affect any pool, but does not single out some of its backends.
            is_related = not suspects
        if is_related and earliest <= change.at <= latest:
            yield f"Shortly before: {text}"
            return
