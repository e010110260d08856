"""The rules for findings about certificates."""

from collections.abc import Iterator
from datetime import UTC, datetime
from typing import Final

from meshlb.monitoring.findings.finding import ERROR, WARNING, Finding, FindingType
from meshlb.monitoring.rules.evidence import Evidence

EXPIRING: Final = FindingType(
    "certificates",
    WARNING,
    "The certificate {file} expires soon",
    detail="at {ends:%Y-%m-%d %H:%M} UTC",
)
INVALID: Final = EXPIRING.stage(ERROR, "The certificate {file} is not valid", detail="{condition}")
EARLY: Final = EXPIRING.stage(
    ERROR, INVALID.text, detail="it begins at {begins:%Y-%m-%d %H:%M} UTC"
)
TRUST: Final = FindingType("certificates", WARNING, "The {what}", detail="{file}: {remedy}")
EXPIRY: Final = FindingType(
    "certificates",
    WARNING,
    "The {thing} expires soon, at {ends:%Y-%m-%d %H:%M} UTC",
    text="The {what}",
    detail="{file}: {remedy}",
)
ORDER_FAILED: Final = FindingType(
    "certificates", WARNING, "The order of a certificate for {names} failed", detail="{reason}"
)


def of_certificates(evidence: Evidence) -> Iterator[Finding]:
    """Yield certificates that are invalid, expire soon or cannot be ordered."""
    today = datetime.fromtimestamp(evidence.now, UTC)
    for lifetime in evidence.certificates:
        if condition := lifetime.condition(today):
            begins = lifetime.begins
            ends = lifetime.ends
            finding_type = INVALID if today > ends else EARLY if today < begins else EXPIRING
            yield finding_type(file=lifetime.path, condition=condition, begins=begins, ends=ends)
    for it in evidence.trust:
        severity = ERROR if it.is_error else WARNING
        yield (EXPIRY if it.ends else TRUST)(severity=severity, file=it.path, **it._asdict())
    for each in evidence.status.certificates:
        if each.reason:
            severity = WARNING if each.ends else ERROR
            yield ORDER_FAILED(severity=severity, names=list(each.names), reason=each.reason)
