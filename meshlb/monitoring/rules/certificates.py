"""The monitoring rules for certificates, CAs, revocation lists and ACME orders.

A finding is an alert, made by calling its `FindingType`; a `stage` is another wording of the same
problem. A `TrustWarning` is about a CA, a revocation list, a token or a backend's certificate.
"""

from collections.abc import Iterator
from datetime import UTC, datetime
from operator import attrgetter
from typing import TYPE_CHECKING, Final

from meshlb.monitoring.findings.finding import ERROR, WARNING, Finding, FindingType
from meshlb.monitoring.rules.evidence import Evidence

if TYPE_CHECKING:
    from meshlb.config.certificates.trust import TrustWarning

EXPIRING: Final = FindingType(
    "certificates",
    WARNING,
    "The certificate {file} expires soon",
    detail="at {ends:%Y-%m-%d %H:%M} UTC",
)
INVALID: Final = EXPIRING.stage(ERROR, "The certificate {file} is not valid", detail="{condition}")
NOT_YET_VALID: Final = EXPIRING.stage(
    ERROR, INVALID.text, detail="it begins at {begins:%Y-%m-%d %H:%M} UTC"
)
TRUST_PROBLEM: Final = FindingType(
    "certificates", WARNING, "The {what}", detail="{files}: {remedy}"
)
"""The finding for a `TrustWarning` without an expiry date; the warning supplies the text."""
TRUST_EXPIRY: Final = FindingType(
    "certificates",
    WARNING,
    "The {thing} expires soon, at {ends:%Y-%m-%d %H:%M} UTC",
    text="The {what}",
    detail="{files}: {remedy}",
)
"""The finding for a `TrustWarning` with an expiry date. Its id stays the same at the expiry."""
ORDER_FAILED: Final = FindingType(
    "certificates", WARNING, "The order of a certificate for {names} failed", detail="{reason}"
)


def certificate_findings(evidence: Evidence) -> Iterator[Finding]:
    """Yield findings for certificates that are invalid, expire soon or cannot be ordered."""
    now = datetime.fromtimestamp(evidence.now, UTC)
    for lifetime in evidence.certificates:
        if condition := lifetime.validity_problem(now):  # This is empty if all is well.
            not_before = lifetime.not_before
            not_after = lifetime.not_after
            if now > not_after:
                finding_type = INVALID
            elif now < not_before:
                finding_type = NOT_YET_VALID
            else:
                finding_type = EXPIRING
            yield finding_type(
                file=lifetime.path, condition=condition, begins=not_before, ends=not_after
            )

    # The warnings about one CA in several files would get the same id, so they share a finding.
    by_problem: dict[str, list[TrustWarning]] = {}
    for warning in evidence.trust_warnings:
        by_problem.setdefault(warning.what, []).append(warning)
    for warnings in by_problem.values():
        warning = max(warnings, key=attrgetter("is_error"))
        files = [*dict.fromkeys(str(each.path) for each in warnings)]
        severity = ERROR if warning.is_error else WARNING
        finding_type = TRUST_EXPIRY if warning.ends else TRUST_PROBLEM
        yield finding_type(severity=severity, file=warning.path, files=files, **warning._asdict())

    for acme_certificate in evidence.status.certificates:
        if acme_certificate.reason:
            # Without an expiry date, the certificate has not been issued yet.
            severity = WARNING if acme_certificate.ends else ERROR
            yield ORDER_FAILED(
                severity=severity,
                names=list(acme_certificate.names),
                reason=acme_certificate.reason,
            )
