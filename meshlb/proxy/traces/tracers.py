"""Gives each listener with `tracing` a tracer, which samples its requests.

Owns the standard environment variables that the SDK does not read for us, and the lifetime of the
exporters. The SDK is an extra, so `export` is only imported once a listener needs it.
"""

import os
import time
from collections.abc import Iterable
from importlib.util import find_spec
from random import random
from secrets import token_hex
from typing import TYPE_CHECKING, Final, NamedTuple

from meshlb.config.schema import ListenerSettings, TracingSettings
from meshlb.core.protocols.http.trace_context import RANDOM_ID, SAMPLED, TraceParent
from meshlb.counters import ProxyCounters
from meshlb.errors import ConfigError
from meshlb.records import dataclass

if TYPE_CHECKING:
    from meshlb.proxy.traces.export import SpanExport

FLUSH_S_MAX: Final = 1.0
"""How long a process that ends waits for its collectors; spans that are left then are lost."""

_SDK: Final = ("opentelemetry.sdk.trace", "opentelemetry.exporter.otlp.proto.http")
_SHARES: Final = {"always_on": "1", "always_off": "0", "traceidratio": None}


class Sampling(NamedTuple):
    """Which requests get a span. The C code reads the fields in this order."""

    share: float
    follows_proxies: bool
    follows_others: bool


@dataclass(frozen=True, slots=True)
class Tracer:
    """The tracing of one listener; `export` is None if only `traceparent` is passed on."""

    sampling: Sampling
    export: "SpanExport | None"

    def begin(self, caller: TraceParent | None, *, is_relayed: bool) -> TraceParent:
        """Return the `traceparent` for the backend; `begin_trace` does the same in C.

        The draw does not depend on the trace id, because a client can choose that.
        """
        share, follows_proxies, follows_others = self.sampling
        span_id, flags = token_hex(8).encode(), SAMPLED * (random() < share)
        if caller is None:
            return TraceParent(token_hex(16).encode(), span_id, flags)
        if follows_proxies if is_relayed else follows_others:
            flags = caller.flags & SAMPLED
        return TraceParent(caller.trace_id, span_id, flags | caller.flags & RANDOM_ID)


class Tracers:
    """The tracers of a data plane. Listeners with the same collector share an exporter."""

    def __init__(self, counters: ProxyCounters) -> None:
        """Count lost spans in `counters`."""
        self._counters = counters
        self._exports: dict[tuple[str | None, str | None], SpanExport] = {}
        self._ending: list[SpanExport] = []

    def prepare(self, listeners: Iterable[ListenerSettings]) -> None:
        """Start the exporters that are missing. The first one takes long, for its imports.

        Raises:
            ConfigError: the SDK is missing, or its environment variables cannot be used.
        """
        for listener in listeners:
            if (tracing := listener.tracing) is None or _is_disabled():
                continue
            if faults := list(tracing_faults([listener])):
                raise ConfigError(faults)
            place = tracing.endpoint, tracing.service
            if place not in self._exports and _variable("OTEL_TRACES_EXPORTER") != "none":
                from meshlb.proxy.traces.export import SpanExport

                try:
                    self._exports[place] = SpanExport(*place, self._counters)
                except (ValueError, OSError) as error:
                    reason = f"OpenTelemetry cannot use its `OTEL_` environment variables: {error}"
                    raise ConfigError([f"listener {listener.name}: tracing: {reason}"]) from error

    def of(self, tracing: TracingSettings | None) -> Tracer | None:
        """Return the tracer for a listener that has been prepared; None: it does not trace."""
        if tracing is None or _is_disabled():
            return None
        return Tracer(_sampling(tracing), self._exports.get((tracing.endpoint, tracing.service)))

    def keep_only(self, listeners: Iterable[ListenerSettings]) -> None:
        """Let the exporters that none of `listeners` uses send their last spans, and end."""
        used = {(each.tracing.endpoint, each.tracing.service) for each in listeners if each.tracing}
        self._ending = [each for each in self._ending if not each.wait_closed(0.0)]
        for place in self._exports.keys() - used:
            self._ending.append(self._exports.pop(place))
            self._ending[-1].close_soon()

    def close(self) -> None:
        """Send the spans that still wait, for at most `FLUSH_S_MAX`."""
        self.keep_only(())
        until = time.monotonic() + FLUSH_S_MAX
        for each in self._ending:
            each.wait_closed(max(0.0, until - time.monotonic()))


def tracing_faults(listeners: Iterable[ListenerSettings]) -> Iterable[str]:
    """Yield why listeners cannot trace with this installation and environment."""
    for listener in listeners:
        if listener.tracing is not None and not _is_disabled():
            try:
                _check_exporter()
                _sampling(listener.tracing)
            except ValueError as error:
                yield f"listener {listener.name}: tracing: {error}"


def _variable(name: str) -> str:
    return os.environ.get(name, "").strip().lower()


def _is_disabled() -> bool:
    return _variable("OTEL_SDK_DISABLED") == "true"


def _check_exporter() -> None:
    try:
        is_installed = all(map(find_spec, _SDK))
    except ModuleNotFoundError:
        is_installed = False
    if not is_installed:
        raise ValueError(
            "expected OpenTelemetry's SDK and its OTLP exporter, which are not installed; install"
            " meshlb with its extra: pip install '.[tracing]'"
        )
    if (exporter := _variable("OTEL_TRACES_EXPORTER")) not in ("", "otlp", "none"):
        raise ValueError(f'expected OTEL_TRACES_EXPORTER to be "otlp" or "none", not "{exporter}"')
    name = "OTEL_EXPORTER_OTLP_TRACES_PROTOCOL"
    name = name if _variable(name) else "OTEL_EXPORTER_OTLP_PROTOCOL"
    if _variable(name) not in ("", "http/protobuf"):
        raise ValueError(
            f'expected {name} to be "http/protobuf", not "{_variable(name)}"; use the'
            " collector's port for HTTP, which is usually 4318"
        )


def _sampling(tracing: TracingSettings) -> Sampling:
    """Return how to sample by `tracing`, and by the environment for what it leaves open."""
    share, follow = tracing.sample, tracing.follow
    if share is None:
        sampler = _variable("OTEL_TRACES_SAMPLER") or "parentbased_always_on"
        share = _share_of(sampler)
        if not sampler.startswith("parentbased_") and "follow" not in tracing.model_fields_set:
            follow = "none"
    return Sampling(share, follow != "none", follow == "all")


def _share_of(sampler: str) -> float:
    root = sampler.removeprefix("parentbased_")
    if root not in _SHARES:
        raise ValueError(
            f"expected OTEL_TRACES_SAMPLER to be one of {', '.join(_SHARES)}, with or without"
            f' "parentbased_", not "{sampler}"; or set `sample`'
        )
    given = _SHARES[root] or _variable("OTEL_TRACES_SAMPLER_ARG") or "1"
    try:
        if 0 <= (share := float(given)) <= 1:
            return share
    except ValueError:
        pass
    raise ValueError(f'expected OTEL_TRACES_SAMPLER_ARG to be from 0 to 1, not "{given}"')
