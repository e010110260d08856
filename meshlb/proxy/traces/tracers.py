"""Gives each listener with `tracing` a tracer, which samples its requests.

The OpenTelemetry SDK is optional, so `export` is imported only once a listener needs it.
"""

import time
from collections.abc import Iterable
from contextlib import suppress
from importlib.util import find_spec
from random import random
from secrets import token_hex
from typing import TYPE_CHECKING, Final, NamedTuple

import structlog

from meshlb.config.schema import ListenerSettings, TracingSettings
from meshlb.core.protocols.http.trace_context import RANDOM_ID, SAMPLED, TraceParent
from meshlb.counters import ProxyCounters
from meshlb.errors import ConfigError
from meshlb.proxy.traces.variables import is_disabled, variable
from meshlb.records import dataclass

if TYPE_CHECKING:
    from meshlb.proxy.traces.export import SpanExport

FLUSH_S_MAX: Final = 1.0
"""How long an exiting process waits for its collectors; spans that are left then are lost."""

_SDK_MODULES: Final = ("opentelemetry.sdk.trace", "opentelemetry.exporter.otlp.proto.http")
_SAMPLER_SHARES: Final = {"always_on": "1", "always_off": "0", "traceidratio": None}
"""The sampling rate of each `OTEL_TRACES_SAMPLER`; None if `OTEL_TRACES_SAMPLER_ARG` gives it."""

log = structlog.get_logger()


class Sampling(NamedTuple):
    """Decides which requests get a span. The C code reads the fields in this order.

    Attributes:
        share: the fraction of requests that is sampled, from 0 to 1.
        follows_proxies: whether the sampled flag in a trusted proxy's `traceparent` decides
            instead of `share`.
        follows_others: whether the same holds for any other caller.
    """

    share: float
    follows_proxies: bool
    follows_others: bool


@dataclass(frozen=True, slots=True)
class Tracer:
    """The tracing of one listener; `export` is None if only `traceparent` is passed on."""

    sampling: Sampling
    export: SpanExport | None

    def begin(self, caller: TraceParent | None, *, is_relayed: bool) -> TraceParent:
        """Return the `traceparent` for the backend; `begin_trace` does the same in C.

        Sampling does not depend on the trace id, because a client can choose that.

        Args:
            caller: the `traceparent` that the request has arrived with, if any.
            is_relayed: whether the request comes from a trusted proxy.
        """
        share, follows_proxies, follows_others = self.sampling
        span_id = token_hex(8).encode()
        flags = SAMPLED if random() < share else 0
        if caller is None:
            return TraceParent(token_hex(16).encode(), span_id, flags)
        follows_caller = follows_proxies if is_relayed else follows_others
        if follows_caller:
            flags = caller.flags & SAMPLED
        # The flag `RANDOM_ID` describes the trace id, so it is passed on with that id.
        return TraceParent(caller.trace_id, span_id, flags | (caller.flags & RANDOM_ID))


class Tracers:
    """The tracers of a process. Listeners with the same collector and service share an exporter."""

    def __init__(self, counters: ProxyCounters) -> None:
        """Count lost spans in `counters`."""
        self._counters = counters
        self._exports: dict[tuple[str | None, str | None], SpanExport] = {}
        """The exporters, by the collector's endpoint and the service name."""
        self._closing: list[SpanExport] = []
        """The exporters that are no longer used, and may still be sending their last spans."""
        self.failure = ""
        """Why an exporter could not be started; empty if all could."""

    def prepare(self, listeners: Iterable[ListenerSettings]) -> None:
        """Start the exporters that are missing. The first one takes long, for its imports.

        Raises:
            ConfigError: the SDK is missing.
        """
        for listener in listeners:
            if (tracing := listener.tracing) is None or is_disabled():
                continue
            if fault := sdk_fault():
                raise ConfigError([f"listener {listener.name}: tracing: {fault}"])
            exporter_key = tracing.endpoint, tracing.service
            if exporter_key not in self._exports and variable("OTEL_TRACES_EXPORTER") != "none":
                try:
                    from meshlb.proxy.traces.export import SpanExport

                    self._exports[exporter_key] = SpanExport(*exporter_key, self._counters)
                except Exception as error:  # The variables can name plugins, which raise anything.
                    self.failure = str(error) or type(error).__name__
                    reason = f"OpenTelemetry cannot use its OTEL_ variables: {error}"
                    log.warning("cannot export spans; dropping them", reason=reason)

    def of(self, tracing: TracingSettings | None) -> Tracer | None:
        """Return the tracer for a listener that has been prepared; None: it does not trace."""
        if tracing is None or is_disabled():
            return None
        return Tracer(_sampling(tracing), self._exports.get((tracing.endpoint, tracing.service)))

    def keep_only(self, listeners: Iterable[ListenerSettings]) -> None:
        """Shut down the exporters that none of `listeners` uses, after their last spans."""
        used = {
            (listener.tracing.endpoint, listener.tracing.service)
            for listener in listeners
            if listener.tracing
        }
        if used <= self._exports.keys():  # Every exporter that is needed has started.
            self.failure = ""
        self._closing = [exporter for exporter in self._closing if not exporter.wait_closed(0.0)]
        for exporter_key in self._exports.keys() - used:
            self._closing.append(self._exports.pop(exporter_key))
            self._closing[-1].close_soon()

    def close(self) -> None:
        """Send the spans that still wait, for at most `FLUSH_S_MAX`."""
        self.keep_only(())
        deadline = time.monotonic() + FLUSH_S_MAX
        for exporter in self._closing:
            exporter.wait_closed(max(0.0, deadline - time.monotonic()))


def sdk_fault() -> str:
    """Return why this installation cannot trace; empty if it can, or tracing is turned off."""
    with suppress(ModuleNotFoundError):
        if is_disabled() or all(map(find_spec, _SDK_MODULES)):
            return ""
    return (
        "expected OpenTelemetry's SDK and its OTLP exporter, which are not installed; install"
        " meshlb with its extra: pip install '.[tracing]'"
    )


def _sampling(tracing: TracingSettings) -> Sampling:
    """Return the sampling for `tracing`; without its option `sample`, the environment decides."""
    share = tracing.sample
    follow = tracing.follow
    if share is None:
        sampler = variable("OTEL_TRACES_SAMPLER") or "parentbased_always_on"
        fixed_share = _SAMPLER_SHARES[sampler.removeprefix("parentbased_")]
        share = float(fixed_share or variable("OTEL_TRACES_SAMPLER_ARG") or "1")
        # Only a `parentbased_` sampler follows the caller, unless `follow` is set explicitly.
        if not sampler.startswith("parentbased_") and "follow" not in tracing.model_fields_set:
            follow = "none"
    return Sampling(share, follow != "none", follow == "all")
