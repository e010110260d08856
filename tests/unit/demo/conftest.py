"""The demo's port allocator, closed after each test."""

from collections.abc import Iterator

import pytest

from meshlb.demo.ports import Ports


@pytest.fixture
def ports() -> Iterator[Ports]:
    with Ports() as ports:
        yield ports
