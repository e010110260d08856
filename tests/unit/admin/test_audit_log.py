"""What the log says about a change."""

from unittest.mock import Mock

import httpx
from structlog.testing import capture_logs

from meshlb.admin.api import build_app
from meshlb.admin.audit_log import AuditLog
from tests.fakes.node import FakeNode


async def test_the_order_for_a_split_is_logged_with_its_weights() -> None:
    parts = FakeNode().parts()
    parts.audit_log = AuditLog(Mock())
    transport = httpx.ASGITransport(app=build_app(parts))
    async with httpx.AsyncClient(transport=transport, base_url="http://127.0.0.1") as client:
        with capture_logs() as logs:
            await client.put("/v1/splits/a+b", json={"weights": {"a": 9, "b": 1}})
    assert [each["order"] for each in logs] == ["PUT /v1/splits/a+b weights={'a': 9, 'b': 1}"]
