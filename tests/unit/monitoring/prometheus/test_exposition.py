"""Series from plain numbers."""

import pytest
import trio
from prometheus_client import generate_latest

from meshlb.counters import Histogram
from meshlb.monitoring.prometheus.exposition import (
    SERIES_PER_BATCH,
    MetricFamily,
    collect,
    make_registry,
    render_metrics,
)


@pytest.mark.parametrize(("kind", "suffix"), [("counter", "_total"), ("gauge", "")])
def test_a_family_has_a_sample_for_each_series(kind, suffix):
    series = [(("web", "2xx"), 3.0), (("web", "5xx"), 1.0)]
    family = MetricFamily(kind, "meshlb_x", "What it is.", ("listener", "status"))
    (metric,) = collect([family], {"meshlb_x": series})
    assert [(sample.name, sample.labels, sample.value) for sample in metric.samples] == [
        (f"meshlb_x{suffix}", {"listener": "web", "status": "2xx"}, 3.0),
        (f"meshlb_x{suffix}", {"listener": "web", "status": "5xx"}, 1.0),
    ]


def test_one_number_needs_no_label_and_a_mapping_has_one():
    for numbers, labels, expected in (
        (3, (), [({}, 3)]),
        ({"a": 1, "b": 0}, ("kind",), [({"kind": "a"}, 1), ({"kind": "b"}, 0)]),
    ):
        (metric,) = collect([MetricFamily("gauge", "meshlb_x", "", labels)], {"meshlb_x": numbers})
        assert [(sample.labels, sample.value) for sample in metric.samples] == expected


def test_a_histogram_is_as_prometheus_has_it():
    times = Histogram()
    times.add([0.004, 0.3])
    family = MetricFamily("histogram", "meshlb_x_seconds", "", ("pool",))
    (metric,) = collect([family], {family.name: [(("app",), times)]})
    said = {
        (sample.name.removeprefix("meshlb_x_seconds"), sample.labels.get("le")): sample.value
        for sample in metric.samples
    }
    assert said["_bucket", "0.005"] == said["_bucket", "0.25"] == 1
    assert said["_bucket", "0.5"] == said["_bucket", "+Inf"] == said["_count", None] == 2
    assert said["_sum", None] == 0.304
    assert {sample.labels["pool"] for sample in metric.samples} == {"app"}


def test_a_large_family_is_made_part_by_part():
    family = MetricFamily("gauge", "meshlb_x", "What it is.", ("pool", "backend"))
    series = ((("app", f"s{number}"), number) for number in range(SERIES_PER_BATCH + 1))
    assert [len(part.samples) for part in family.batches(series)] == [SERIES_PER_BATCH, 1]
    assert len(list(family.batches([]))) == 1


class Turns(trio.abc.Instrument):
    """Counts how often anybody could have had a turn."""

    count = 0

    def after_io_wait(self, timeout: float) -> None:
        self.count += 1


async def test_a_scrape_matches_the_prometheus_client_and_yields_to_other_tasks():
    series = [(("app", f"s{number}"), 7) for number in range(12_000)]
    families = [
        MetricFamily("gauge", "meshlb_x", "What it is.", ("pool", "backend")),
        MetricFamily("counter", "meshlb_y", "Another one."),
    ]
    registry = make_registry(lambda: collect(families, {"meshlb_x": series, "meshlb_y": 1}))
    turns = Turns()
    trio.lowlevel.add_instrument(turns)
    text = (await render_metrics(registry)).decode()
    assert turns.count >= len(series) / SERIES_PER_BATCH
    ours = [line for line in text.splitlines() if "meshlb" in line]
    known = generate_latest(registry).decode().splitlines()
    # There, each part of a family has the lines of its head.
    assert ours == list(dict.fromkeys(line for line in known if "meshlb" in line))
    assert ours.count("# TYPE meshlb_x gauge") == 1
