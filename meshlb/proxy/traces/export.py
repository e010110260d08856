"""Sends spans to one collector, with OpenTelemetry's SDK and its OTLP exporter.

A request only queues its span. The SDK's thread encodes and sends them, and reads the standard
environment variables. Spans are built already finished, without the SDK's tracer, because the C
code has generated their ids and sampled them long before.
"""

import logging
import os
import socket
import threading
from collections.abc import Sequence
from contextlib import suppress
from typing import Final
from urllib.parse import urlsplit

import requests
import structlog
from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.resources import OTELResourceDetector, Resource
from opentelemetry.sdk.trace import ReadableSpan
from opentelemetry.sdk.trace.export import BatchSpanProcessor, SpanExporter, SpanExportResult
from opentelemetry.sdk.util.instrumentation import InstrumentationScope
from opentelemetry.trace import SpanContext, SpanKind, Status, StatusCode, TraceFlags, TraceState

from meshlb import __version__
from meshlb.core.protocols.http.trace_context import TraceParent
from meshlb.counters import ProxyCounters
from meshlb.net.requests_trust import PolicyAdapter
from meshlb.proxy.logs.access_line import AccessLine
from meshlb.proxy.traces.attributes import TEXT_BYTES_MAX, attributes_of, error_type, span_name
from meshlb.proxy.traces.variables import variable

SPANS_MAX: Final = 2_048
"""The most spans that wait for one collector, unless `OTEL_BSP_MAX_QUEUE_SIZE` says otherwise.

Further ones are dropped and counted.
"""

BATCH_SPANS: Final = 512
BATCH_EVERY_MS: Final = 5_000
EXPORT_TIMEOUT_S: Final = 10.0
"""OpenTelemetry's defaults, which also replace values that the SDK would refuse."""

_SCOPE: Final = InstrumentationScope("meshlb", __version__)
_UNSET_STATUS: Final = Status()

log = structlog.get_logger()


class _LastMessage(logging.Handler, threading.local):
    """Stores the SDK's latest log message in each thread.

    The SDK logs every failed attempt. Instead, `SpanExport.export` logs one warning, with this text
    as its reason.
    """

    text = ""

    def emit(self, record: logging.LogRecord) -> None:
        self.text = record.getMessage()


_last_message = _LastMessage()
logging.getLogger("opentelemetry").addHandler(_last_message)
logging.getLogger("opentelemetry").propagate = False


class SpanExport(SpanExporter):
    """The spans on their way to one collector. The SDK's thread calls `export` and `shutdown`."""

    def __init__(self, endpoint: str | None, service: str | None, counters: ProxyCounters) -> None:
        """Start the export thread. Arguments that are None come from environment variables.

        Raises:
            Exception: the SDK cannot use an environment variable.
        """
        if endpoint is not None and urlsplit(endpoint).path in ("", "/"):
            endpoint = endpoint.removesuffix("/") + "/v1/traces"
        self._counters = counters
        self._resource = _resource(service)
        self._exporter = OTLPSpanExporter(endpoint, timeout=_timeout_s(), session=_session())
        self._spans_max = int(variable("OTEL_BSP_MAX_QUEUE_SIZE") or SPANS_MAX)
        # The difference is the length of the queue. The event loop writes only `_queued`, and the
        # SDK's thread only `_dequeued`.
        self._queued = self._dequeued = 0
        self._is_failing = False
        batch_spans = int(variable("OTEL_BSP_MAX_EXPORT_BATCH_SIZE") or BATCH_SPANS)
        self._batches = BatchSpanProcessor(
            self,
            max_queue_size=self._spans_max,
            max_export_batch_size=min(batch_spans, self._spans_max),
            schedule_delay_millis=int(variable("OTEL_BSP_SCHEDULE_DELAY") or BATCH_EVERY_MS),
        )
        self._shutdown_thread = threading.Thread(target=self._batches.shutdown, daemon=True)

    def add(
        self, line: AccessLine, own: TraceParent, caller: TraceParent | None, state: bytes | None
    ) -> None:
        """Queue the span of a request that has ended.

        Args:
            line: the request and its response, as the access log describes them.
            own: has the ids of this span.
            caller: the client's `traceparent`, if it has sent a valid one.
            state: the client's `tracestate`, if any.
        """
        if self._queued - self._dequeued >= self._spans_max:
            self._counters.spans_lost += 1
            return
        self._queued += 1

        trace_state = None
        if caller is not None and state and len(state) <= TEXT_BYTES_MAX:
            trace_state = TraceState.from_header([state.decode("latin-1")])
        # `line.at` is the time at which the response began.
        began_ns = int(1e9 * (line.at - line.first_byte_s))
        span = ReadableSpan(
            span_name(line),
            context=_context(own, trace_state, is_remote=False),
            parent=None if caller is None else _context(caller, trace_state, is_remote=True),
            resource=self._resource,
            attributes=attributes_of(line),
            kind=SpanKind.SERVER,
            status=Status(StatusCode.ERROR, line.reason or None)
            if error_type(line)
            else _UNSET_STATUS,
            start_time=began_ns,
            end_time=began_ns + int(1e9 * line.duration_s),
            instrumentation_scope=_SCOPE,
        )
        self._batches.on_end(span)

    def export(self, spans: Sequence[ReadableSpan]) -> SpanExportResult:
        """Send a batch. Log the first failure, and the first success after failures."""
        self._dequeued += len(spans)
        result = self._exporter.export(spans)
        has_failed = result is not SpanExportResult.SUCCESS
        if has_failed:
            self._counters.spans_lost += len(spans)
        if has_failed and not self._is_failing:
            log.warning("cannot export spans; dropping them", reason=_last_message.text)
        elif self._is_failing and not has_failed:
            log.info("exporting spans works again")
        self._is_failing = has_failed
        return result

    def shutdown(self) -> None:
        """End the exporter, after the last batch."""
        self._exporter.shutdown()  # type: ignore[no-untyped-call]  # The SDK lacks a type here.

    def close_soon(self) -> None:
        """Begin to send the last spans, without waiting for the collector."""
        # If no thread can start, the SDK's own thread still sends the spans on its usual schedule.
        with suppress(RuntimeError):
            self._shutdown_thread.start()

    def wait_closed(self, timeout_s: float) -> bool:
        """Wait for `close_soon` to finish; return whether all spans are sent or dropped by then."""
        if self._shutdown_thread.is_alive():
            self._shutdown_thread.join(timeout_s)
        return not self._shutdown_thread.is_alive()


def _timeout_s() -> float:
    """Return how long an export may take. The SDK would accept 0, and then fail every export."""
    return float(
        variable("OTEL_EXPORTER_OTLP_TRACES_TIMEOUT")
        or variable("OTEL_EXPORTER_OTLP_TIMEOUT")
        or EXPORT_TIMEOUT_S
    )


def _session() -> requests.Session | None:
    """Return an HTTP session that follows the machine's TLS policy.

    Return None if a credential provider, a plug-in of the SDK, is configured to supply the session.
    """
    provider = "OTEL_PYTHON_EXPORTER_OTLP_HTTP_{}CREDENTIAL_PROVIDER"
    if any(os.environ.get(provider.format(signal)) for signal in ("", "TRACES_")):
        return None
    session = requests.Session()
    PolicyAdapter().mount(session)
    return session


def _resource(service: str | None) -> Resource:
    """Describe this process; `service` overrides the environment, which overrides our defaults."""
    defaults = {
        "service.name": "meshlb",
        "service.version": __version__,
        "host.name": socket.gethostname(),
    }
    configured = Resource({"service.name": service} if service else {})
    return Resource.create(defaults).merge(OTELResourceDetector().detect()).merge(configured)


def _context(
    traceparent: TraceParent, trace_state: TraceState | None, *, is_remote: bool
) -> SpanContext:
    trace_id = int(traceparent.trace_id, 16)
    span_id = int(traceparent.span_id, 16)
    return SpanContext(trace_id, span_id, is_remote, TraceFlags(traceparent.flags), trace_state)
