"""A fake node, and a client of its admin API."""

from collections.abc import AsyncIterator

import httpx
import pytest

from meshlb.admin.api import build_app
from tests.fakes.node import FakeNode


@pytest.fixture
def node() -> FakeNode:
    return FakeNode()


@pytest.fixture
async def client(node: FakeNode) -> AsyncIterator[httpx.AsyncClient]:
    transport = httpx.ASGITransport(app=build_app(node.parts()), raise_app_exceptions=False)
    async with httpx.AsyncClient(transport=transport, base_url="http://127.0.0.1") as client:
        yield client
