"""An empty stick table on disk."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from meshlb.store import LmdbPins


@pytest.fixture
def store(tmp_path: Path) -> Iterator[LmdbPins]:
    store = LmdbPins(tmp_path)
    yield store
    store.close()
