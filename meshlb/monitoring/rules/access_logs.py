"""The monitoring rule for access logs that cannot be written."""

from collections.abc import Iterator, Mapping
from typing import Final

from meshlb.config.schema import Settings
from meshlb.monitoring.findings.finding import WARNING, Finding, FindingType

UNWRITABLE: Final = FindingType(
    "access_log",
    WARNING,
    "The access log {file} cannot be written",
    detail="{reason}; its lines are lost",
)


def access_log_findings(settings: Settings, failing: Mapping[str, int]) -> Iterator[Finding]:
    """Yield a finding for each configured log in `ProxyCounters.failing_access_logs`."""
    configured = {str(table.access_log) for table in settings.access_log_tables.values()}
    reasons = dict(key.rpartition("\n")[::2] for key, count in failing.items() if count)
    for destination, reason in reasons.items():
        if destination in configured:
            yield UNWRITABLE(file=destination, reason=reason)
