"""Fixtures for tests of spans."""

import os
from collections.abc import Iterator

import pytest

from meshlb.proxy.traces import tracers
from tests.peers.harness.collector import Collector, collecting


@pytest.fixture
def collector(monkeypatch: pytest.MonkeyPatch) -> Iterator[Collector]:
    """The collector of all listeners that name no other one. It has every span once they end."""
    for name in [name for name in os.environ if name.startswith("OTEL_")]:
        monkeypatch.delenv(name)
    monkeypatch.setattr(tracers, "FLUSH_S_MAX", 60.0)
    with collecting() as running:
        monkeypatch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", running.url)
        yield running
