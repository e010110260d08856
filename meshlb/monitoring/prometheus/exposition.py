"""Formats the numbers from `metrics` for Prometheus, in parts, so that clients are not held up."""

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

SERIES_PER_TURN: Final = 500
"""How many series are formatted before clients get their turn; that takes a few milliseconds."""

Series = Iterable[tuple[tuple[str, ...], float | Histogram]]
"""Pairs of label values and a number or histogram, such as `(("app", "web1"), 3)`."""

Numbers = float | Mapping[str, float] | Series
"""A single number; or one for each value of the only label; or series with several labels."""


@dataclass(frozen=True, slots=True)
class MetricFamily:
    """The definition of a metric: its name, type, help text and labels."""

    kind: Literal["counter", "gauge", "histogram"]
    """A counter only grows, and `_total` is added to its name when it is scraped."""
    name: str
    help: str
    labels: tuple[str, ...] = ()

    def metrics(self, series: Series) -> Iterator[Metric]:
        """Yield the family with these series, in parts of at most `SERIES_PER_TURN`."""
        at_a_time = SERIES_PER_TURN
        if self.kind == "histogram":
            at_a_time //= len(BUCKETS_S) + len(("sum", "count"))
        left = iter(series)
        part = list(islice(left, at_a_time))
        while True:
            yield self._metric(part)
            if not (part := list(islice(left, at_a_time))):
                return

    def _metric(self, series: Series) -> Metric:
        if self.kind == "histogram":
            histogram = HistogramMetricFamily(self.name, self.help, labels=self.labels)
            for values, times in series:
                assert isinstance(times, Histogram)
                buckets = list(zip(map(floatToGoString, BUCKETS_S), times.counts, strict=True))
                histogram.add_metric(values, buckets, sum_value=times.sum_us / 1e6)
            return histogram
        make = CounterMetricFamily if self.kind == "counter" else GaugeMetricFamily
        metric = make(self.name, self.help, labels=self.labels)
        for values, number in series:
            assert not isinstance(number, Histogram)
            metric.add_metric(values, number)
        return metric


def _series(numbers: Numbers) -> Series:
    if isinstance(numbers, int | float):
        return [((), numbers)]
    if isinstance(numbers, Mapping):
        return [((value,), number) for value, number in numbers.items()]
    return numbers


def collect(families: Iterable[MetricFamily], numbers: Mapping[str, Numbers]) -> Iterator[Metric]:
    """Yield all families, with the numbers that they have at this moment, by name."""
    for family, series in [(family, _series(numbers[family.name])) for family in families]:
        yield from family.metrics(series)


class _Metrics(Collector):
    """Metrics that are built for each scrape."""

    def __init__(self, make: Callable[[], Iterable[Metric]]) -> None:
        self._make = make

    def collect(self) -> Iterable[Metric]:
        return self._make()


async def exposition(registry: CollectorRegistry) -> bytes:
    """Return the text for Prometheus; clients get their turn between two parts of it."""
    parts: list[bytes] = []
    name = ""
    for family in registry.collect():
        part = generate_latest(_Metrics(partial(iter, (family,))))
        if family.name == name:
            _, _, part = part.split(b"\n", 2)  # HELP and TYPE are already above the first part.
        parts.append(part)
        name = family.name
        await trio.lowlevel.checkpoint()
    return b"".join(parts)


def make_registry(metrics: Callable[[], Iterable[Metric]]) -> CollectorRegistry:
    """Return a separate registry with the node's metrics and those of its process."""
    registry = CollectorRegistry(auto_describe=False)
    registry.register(_Metrics(metrics))
    ProcessCollector(registry=registry)
    PlatformCollector(registry=registry)
    GCCollector(registry=registry)
    return registry


def process_usage(pid: int) -> dict[str, float]:
    """Return the `process_*` metrics of another process; empty if it has ended."""
    families = ProcessCollector(pid=lambda: pid, registry=None).collect()
    return {family.name: family.samples[0].value for family in families}
