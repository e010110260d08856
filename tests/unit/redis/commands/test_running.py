"""Which commands a connection may run at once, without a task."""

import pytest

from meshlb.redis.clients.client import ClientState
from meshlb.redis.commands.dispatch import look_up_call
from meshlb.redis.commands.running import Call, may_run_without_task
from tests.fakes.redis_client import RedisClient


def runs_at_once(client: ClientState, request: str) -> bool:
    call = look_up_call(client, request.encode().split())
    assert isinstance(call, Call), f"expected a command, got {call}"
    return may_run_without_task(client, call)


@pytest.mark.parametrize(
    ("request_", "expected"),
    [("PUBLISH a 1", True), ("PING", True), ("GET a", False), ("AUTH x", False)],
)
async def test_a_command_runs_at_once_unless_it_needs_keys_or_may_log_in(
    request_: str, expected: bool
) -> None:
    assert runs_at_once(RedisClient().client, request_) is expected


async def test_a_command_within_a_transaction_waits_for_exec() -> None:
    client = RedisClient()
    await client.ask("MULTI")
    assert not runs_at_once(client.client, "PUBLISH a 1")
