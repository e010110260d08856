"""Formats a node's metrics as the text that Prometheus scrapes.

A scrape runs on the same event loop as the proxy. So the text is built in batches, between which
clients are served.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from itertools import islice
from typing import Final, Literal

import trio
from prometheus_client import (
    CollectorRegistry,
    GCCollector,
    PlatformCollector,
    ProcessCollector,
    generate_latest,
)
from prometheus_client.core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    Metric,
)
from prometheus_client.registry import Collector
from prometheus_client.utils import floatToGoString

from meshlb.counters import BUCKETS_S, Histogram
from meshlb.records import dataclass

SERIES_PER_BATCH: Final = 500
"""How many series are formatted before other tasks may run; that takes a few milliseconds."""

Series = Iterable[tuple[tuple[str, ...], float | Histogram]]
"""Pairs of label values and a number or histogram, such as `(("app", "web1"), 3)`."""

MetricValues = float | Mapping[str, float] | Series
"""A metric's values: one number, a mapping from the values of its only label, or `Series`."""


@dataclass(frozen=True, slots=True)
class MetricFamily:
    """The definition of a metric: its name, type, help text and labels."""

    kind: Literal["counter", "gauge", "histogram"]
    """The metric's type. A counter only grows, and `_total` is added to its name in a scrape."""
    name: str
    help: str
    labels: tuple[str, ...] = ()

    def batches(self, series: Series) -> Iterator[Metric]:
        """Yield `Metric`s that each have at most `SERIES_PER_BATCH` of these series.

        Without any series, one empty `Metric` is yielded, so that HELP and TYPE are still shown.
        """
        batch_size = SERIES_PER_BATCH
        if self.kind == "histogram":
            # A histogram is exported as one series for each bucket, and two more.
            batch_size //= len(BUCKETS_S) + len(("sum", "count"))
        remaining = iter(series)
        batch = list(islice(remaining, batch_size))
        while True:
            yield self._build_metric(batch)
            if not (batch := list(islice(remaining, batch_size))):
                return

    def _build_metric(self, series: Series) -> Metric:
        if self.kind == "histogram":
            histogram = HistogramMetricFamily(self.name, self.help, labels=self.labels)
            for label_values, durations in series:
                assert isinstance(durations, Histogram)
                buckets = list(zip(map(floatToGoString, BUCKETS_S), durations.counts, strict=True))
                histogram.add_metric(label_values, buckets, sum_value=durations.sum_us / 1e6)
            return histogram
        metric_class = CounterMetricFamily if self.kind == "counter" else GaugeMetricFamily
        metric = metric_class(self.name, self.help, labels=self.labels)
        for label_values, number in series:
            assert not isinstance(number, Histogram)
            metric.add_metric(label_values, number)
        return metric


def _as_series(values: MetricValues) -> Series:
    if isinstance(values, int | float):
        return [((), values)]
    if isinstance(values, Mapping):
        return [((label_value,), number) for label_value, number in values.items()]
    return values


def collect(
    families: Iterable[MetricFamily], values: Mapping[str, MetricValues]
) -> Iterator[Metric]:
    """Yield the metrics of all `families` in batches; `values` has their values by name."""
    # The list converts the values of all families first, as they may change between batches.
    for family, series in [(family, _as_series(values[family.name])) for family in families]:
        yield from family.batches(series)


class _CallbackCollector(Collector):
    """A collector that calls a function for its metrics at each scrape."""

    def __init__(self, make: Callable[[], Iterable[Metric]]) -> None:
        self._make = make

    def collect(self) -> Iterable[Metric]:
        return self._make()


async def render_metrics(registry: CollectorRegistry) -> bytes:
    """Return the text for Prometheus, and let other tasks run after each batch of series."""
    parts: list[bytes] = []
    previous_name = ""
    for batch in registry.collect():
        # `generate_latest` formats a whole collector, so give it one that has only this batch.
        part = generate_latest(_CallbackCollector(partial(iter, (batch,))))
        if batch.name == previous_name:
            _, _, part = part.split(b"\n", 2)  # The family's first batch had HELP and TYPE.
        parts.append(part)
        previous_name = batch.name
        await trio.lowlevel.checkpoint()
    return b"".join(parts)


def make_registry(metrics: Callable[[], Iterable[Metric]]) -> CollectorRegistry:
    """Return a separate registry with the node's metrics and those of its process."""
    registry = CollectorRegistry(auto_describe=False)
    registry.register(_CallbackCollector(metrics))
    ProcessCollector(registry=registry)
    PlatformCollector(registry=registry)
    GCCollector(registry=registry)
    return registry


def process_usage(pid: int) -> dict[str, float]:
    """Return the `process_*` metrics of another process; empty if it has ended."""
    families = ProcessCollector(pid=lambda: pid, registry=None).collect()
    return {family.name: family.samples[0].value for family in families}
