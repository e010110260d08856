"""What the log says about a change."""

from typing import Any
from unittest.mock import AsyncMock, Mock

import httpx
import pytest
from structlog.testing import capture_logs

from meshlb.admin.api import build_app
from meshlb.admin.audit_log import AuditLog
from meshlb.admin.commands.pins import PinCommands
from meshlb.cluster.backends.overrides import OverrideLimitError
from meshlb.cluster.transport.broadcasts import Receipt
from meshlb.core.consensus.value import Ballot, Change
from meshlb.errors import AdminError, ConfigError, NoMajorityError, StoreFullError
from meshlb.node.config.reloading import PartlyAppliedError
from meshlb.wire import backup
from tests.fakes.node import FakeNode
from tests.fakes.redis_client import RedisClient
from tests.fakes.values import ValuesInMemory


async def test_the_order_for_a_split_is_logged_with_its_weights() -> None:
    parts = FakeNode().parts()
    parts.audit_log = AuditLog(Mock())
    transport = httpx.ASGITransport(app=build_app(parts))
    async with httpx.AsyncClient(transport=transport, base_url="http://127.0.0.1") as client:
        with capture_logs() as logs:
            await client.put("/v1/splits/a+b", json={"weights": {"a": 9, "b": 1}})
    assert [each["order"] for each in logs] == ["PUT /v1/splits/a+b weights={'a': 9, 'b': 1}"]


async def is_failure_logged(parts: Any, method: str, path: str, body: object = None) -> bool:
    """Send a request that fails, and return whether the audit log has it."""
    parts.audit_log = AuditLog(Mock())
    transport = httpx.ASGITransport(app=build_app(parts))
    async with httpx.AsyncClient(transport=transport, base_url="http://127.0.0.1") as client:
        with capture_logs() as logs:
            response = await client.request(method, path, json=body)
    assert response.status_code in (409, 422, 503), response.text
    return [each["event"] for each in logs] == ["order given"]


async def test_an_unpin_is_logged_although_it_is_not_saved() -> None:
    parts = FakeNode().parts()
    commands = PinCommands(Mock(), Mock(degraded="the disk is full"), Mock())
    commands._remove_pins = lambda pool, key: True
    parts.pins.unpin = commands.unpin
    assert await is_failure_logged(parts, "DELETE", "/v1/pins?pool=app&key=alice")


@pytest.mark.parametrize("path", ["/v1/reload", "/v1/theft/00000001"])
@pytest.mark.parametrize("is_partial", [False, True])
async def test_a_failed_reload_is_logged_only_if_it_is_partly_applied(
    path: str, is_partial: bool
) -> None:
    parts = FakeNode().parts()
    error = PartlyAppliedError() if is_partial else ConfigError(["a typo"])
    parts.config.reloader.reload = AsyncMock(side_effect=error)
    assert await is_failure_logged(parts, "POST", path) == is_partial


async def test_the_reload_for_a_theft_is_logged_although_the_folder_is_wrong() -> None:
    parts = FakeNode().parts()
    parts.config.pusher = None
    parts.keys.recover_from_theft = AsyncMock(
        side_effect=AdminError(409, "other_node", "wrong folder")
    )
    assert await is_failure_logged(parts, "POST", "/v1/theft/00000001")


@pytest.mark.parametrize("pools_changed", [0, 1])
async def test_a_refused_state_is_logged_only_if_a_partner_has_got_it(pools_changed: int) -> None:
    parts = FakeNode().parts()
    app, other = parts.serving.plane.pools.values()
    app.partners = (other,)
    results = [*[Receipt((), (), ())] * pools_changed, OverrideLimitError("too many")]
    parts.mesh.set_pool_state = AsyncMock(side_effect=results)
    is_logged = await is_failure_logged(parts, "PUT", "/v1/pools/app/state", {"state": "draining"})
    assert is_logged == bool(pools_changed)


class RefusingValues(ValuesInMemory):
    """Answers each change of the key `b` with `error`."""

    error: Exception

    def _do[T](self, key: bytes, change: Change[T], since: Ballot | None = None) -> T:
        if key == b"\0b":
            raise self.error
        return super()._do(key, change, since)


@pytest.mark.parametrize("is_ready", [False, True])
@pytest.mark.parametrize("error", [StoreFullError(), NoMajorityError("too few members answer")])
async def test_a_failing_page_of_a_restore_is_logged_once_if_its_writes_have_begun(
    error: Exception, is_ready: bool
) -> None:
    values = RefusingValues()
    values.error = error
    parts = FakeNode().parts()
    parts.audit_log = AuditLog(Mock())
    parts.stores = Mock()
    parts.stores.ports.redis.keyspace = RedisClient(values).keyspace
    parts.mesh.readiness = lambda: (is_ready, "it is starting")
    parts.mesh.members = lambda: [Mock(is_witness=False)]
    parts.mesh.is_quorate = True
    page = backup.WRITES_CODEC.pack(
        tuple(backup.ValueWrite(backup.SavedValue(key)) for key in (b"\0a", b"\0b"))
    )
    transport = httpx.ASGITransport(app=build_app(parts))
    async with httpx.AsyncClient(transport=transport, base_url="http://127.0.0.1") as client:
        with capture_logs() as logs:
            for _ in range(3):
                response = await client.post("/v1/restore/values", content=page)
                assert response.status_code in (409, 503), response.text
                assert ("it is starting" in response.text) != is_ready, response.text
    assert [each["order"] for each in logs] == (["POST /v1/restore/values"] if is_ready else [])
