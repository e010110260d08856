"""An empty stick table on disk."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from meshlb.store import LmdbPins
from tests.fakes.collaborators import NOBODY_IS_AWAY


@pytest.fixture
def store(tmp_path: Path) -> Iterator[LmdbPins]:
    store = LmdbPins(tmp_path)
    store.tombstone_keeper.bind(NOBODY_IS_AWAY)
    yield store
    store.close()
