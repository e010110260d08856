"""The monitoring rule for OpenTelemetry spans that are not exported as configured."""

from collections.abc import Iterable, Iterator
from typing import Final

from meshlb.config.schema import ListenerSettings
from meshlb.monitoring.findings.finding import WARNING, Finding, FindingType
from meshlb.proxy.traces.variables import faults_of_variables

VARIABLE_IGNORED: Final = FindingType(
    "tracing", WARNING, "{variable} is ignored", detail="{reason}"
)
VARIABLES_UNUSABLE: Final = FindingType(
    "tracing", WARNING, "OpenTelemetry cannot use its OTEL_ variables", detail="{reason}"
)


def tracing_findings(
    listeners: Iterable[ListenerSettings], exporter_error: str
) -> Iterator[Finding]:
    """Yield findings for the environment variables of OpenTelemetry that cannot be used.

    `exporter_error` says why a span exporter could not be started; it is empty if all could.
    """
    for variable, reason in faults_of_variables(listeners):
        yield VARIABLE_IGNORED(variable=variable, reason=reason)
    if exporter_error:
        yield VARIABLES_UNUSABLE(reason=exporter_error)
