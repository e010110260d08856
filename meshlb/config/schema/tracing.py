"""The tables `access_log_only` and `tracing`, which say which requests are logged and traced."""

from typing import Annotated, Literal

from pydantic import Field

from meshlb.config.schema.table import Table, if_unset
from meshlb.config.values.kinds import FLAG, PERCENTAGE, duration, public_text, text, whole_number

COLLECTOR_URL = text(
    r"https?://(?:[A-Za-z0-9_.-]{1,253}|\[[0-9A-Fa-f:.]+\])(?::[0-9]{1,5})?(?:/[\w./~%-]{0,512})?",
    'a URL without credentials or a query, such as "http://collector:4318"',
)


class LogFilterSettings(Table):
    """Limits the `access_log` to errors and slow requests.

    For example: `access_log_only = { slower_than = "1s" }`. An exchange that has ended badly, and
    so has an `error`, is always logged.
    """

    status_from: Annotated[int, whole_number(200, 599)] = 500
    """Log responses with this status or a higher one."""

    slower_than_s: Annotated[float, duration("1ms", "1d")] | None = Field(
        default=None, alias="slower_than"
    )
    """Also log requests whose response has ended more than this long after they arrived, and
    connections that have waited this long for a backend."""


class TracingSettings(Table):
    """Exports an OpenTelemetry span for each sampled request: `tracing = { sample = "1%" }`.

    Backends get a `traceparent` header with every request. Only for `protocol = "http"`. See
    [following a request](monitoring/requests.md#traces).

    A malformed or repeated `traceparent` begins a new trace. Values of URL parameters are redacted,
    because they may be session ids. A WebSocket's span ends with its 101. If too many spans wait,
    further ones are dropped and counted in `meshlb_spans_lost`.

    The standard variables apply where the file is silent: `OTEL_EXPORTER_OTLP_*`,
    `OTEL_SERVICE_NAME`, `OTEL_RESOURCE_ATTRIBUTES`, `OTEL_TRACES_SAMPLER` with its `_ARG`,
    `OTEL_BSP_*` and `OTEL_SDK_DISABLED`. The only protocol is `http/protobuf`, and the only
    propagator W3C Trace Context. `meshlb check` warns of other values, which are ignored.
    """

    endpoint: Annotated[str, COLLECTOR_URL] | None = if_unset(
        "`OTEL_EXPORTER_OTLP_ENDPOINT`, or else port 4318 of this machine"
    )
    """The collector, which has to take OTLP over HTTP. A URL without a path gets `/v1/traces`."""

    service: Annotated[str, public_text(r"[ -~]{1,255}", "1 to 255 characters of ASCII")] | None = (
        if_unset('`OTEL_SERVICE_NAME`, or else `"meshlb"`')
    )
    """The `service.name` of the spans."""

    sample: Annotated[float, PERCENTAGE] | None = if_unset("by `OTEL_TRACES_SAMPLER`, or else all")
    """The share of requests that get a span, unless their caller decides; see `follow`."""

    follow: Literal["trusted_proxies", "all", "none"] = "trusted_proxies"
    """The callers whose `traceparent` decides whether a request is sampled. The trace of any other
    caller is continued too, but `sample` decides, so that it cannot fill your collector. Choose
    `"none"` if a trusted proxy passes on the `traceparent` of its clients unchanged."""

    by_default: Annotated[bool, FLAG] = True
    """Whether routes are traced unless they set [`trace`](#listenerroutestrace)."""
