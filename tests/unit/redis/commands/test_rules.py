"""Commands follow the rules of Redis: the same replies, and the same keyspace events."""

import re

import pytest
import trio.testing

from meshlb.redis.commands import scripting
from meshlb.redis.keys.changes import Clock
from tests.fakes.redis_client import RedisClient, nobody
from tests.fakes.values import ValuesInMemory
from tests.unit.redis.commands.rule_files import FOLDER, Step, rules_of, written

RULES = {
    f"{path.stem}: {rule}": steps
    for path in sorted(FOLDER.glob("*.txt"))
    for rule, steps in rules_of(path).items()
}
HOUR_MS = 3_600_000
EVENT = re.compile(rb"__keyevent@\d+__:(\w+)\r\n\$\d+\r\n(.*)\r\n")


class ValuesAtOneMoment(ValuesInMemory):
    """Commands see no time pass, so that TTL returns what was set."""

    def __init__(self) -> None:
        super().__init__()
        self._moment_ms = super().clock_ms() + HOUR_MS  # Nothing expires while a test runs.

    def clock_ms(self) -> int:
        return self._moment_ms


async def outcome_of(step: Step, client: RedisClient, subscriber: RedisClient) -> str:
    outcome = written(step.words[0], await client.ask(*step.words))
    await trio.testing.wait_all_tasks_blocked()
    events = {b" ".join(event).decode() for event in EVENT.findall(b"".join(subscriber.sent))}
    subscriber.sent.clear()
    return f"{outcome}  ! {', '.join(sorted(events))}" if events else outcome


def agrees(outcome: str, expected: str) -> bool:
    is_error = re.match("-[A-Z]", expected)
    return outcome.startswith(expected) if is_error else outcome == expected


@pytest.mark.parametrize("rule", RULES)
async def test_the_rule_holds(rule: str) -> None:
    values, hub = ValuesAtOneMoment(), nobody()
    client, subscriber = RedisClient(values, hub), RedisClient(values, hub)
    await subscriber.ask("PSUBSCRIBE", "__keyevent@*")
    for step in RULES[rule]:
        expected = f"{step.place}: {step.request}: expected {step.outcome}"
        try:
            outcome = await outcome_of(step, client, subscriber)
        except Exception as error:
            raise AssertionError(f"{expected}, got {error!r}") from error
        if not agrees(outcome, step.outcome):
            pytest.fail(f"{expected}, got {outcome}", pytrace=False)


async def test_time_gives_the_clusters_date_if_the_wall_clock_is_wrong() -> None:
    values = ValuesAtOneMoment()
    client = RedisClient(values, nobody())
    seconds = b"\r\n%d\r\n" % (values.clock_ms() // 1_000)
    assert seconds in await client.ask("TIME")
    assert seconds in await client.ask("EVAL", "return redis.call('time')", "0")


@pytest.mark.parametrize("keys", [("0",), ("1", "key")])
async def test_time_in_a_script_is_not_that_of_its_start(
    keys: tuple[str, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    values = ValuesAtOneMoment()
    later_ms = values.clock_ms() + 5_000
    plan = scripting._plan_redis_call

    def wait_and_plan(request: list[bytes], clock_ms: Clock, *, is_read_only: bool) -> object:
        values._moment_ms = later_ms
        return plan(request, clock_ms, is_read_only=is_read_only)

    monkeypatch.setattr(scripting, "_plan_redis_call", wait_and_plan)
    reply = await RedisClient(values, nobody()).ask("EVAL", "return redis.call('time')", *keys)
    assert b"\r\n%d\r\n" % (later_ms // 1_000) in reply
