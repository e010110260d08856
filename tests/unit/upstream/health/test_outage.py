"""Who waits for a backend that refuses connections, and who tries again."""

import pytest
import trio
from trio.testing import MockClock

from meshlb.net import own_time
from meshlb.upstream.health.outage import RESTART_S_MAX, TRY_EVERY_S, Outage


class Server:
    """Refuses connections until `back_at`."""

    def __init__(self, back_at: float) -> None:
        self.is_worth_waiting_for, self.tries, self.back_at = True, 0, back_at

    async def connect(self) -> str:
        await trio.lowlevel.checkpoint()
        self.tries += 1
        if trio.current_time() < self.back_at:
            raise ConnectionRefusedError
        return "connected"


async def ask(outage: Outage, server: Server) -> str | None:
    """A request that waits for as long as it may."""
    since = own_time.current_time()
    while True:
        outage.note_refusal(since)
        try:
            return await outage.try_again(
                lambda: server.is_worth_waiting_for,
                server.connect,
                until=outage.since + RESTART_S_MAX,
            )
        except ConnectionRefusedError:
            continue


@pytest.mark.parametrize("back_after_s", [RESTART_S_MAX / 2, 2 * RESTART_S_MAX])
async def test_many_waiting_requests_retry_no_more_often_than_one(
    autojump_clock: object, back_after_s: float
) -> None:
    outage, server, ends = Outage(), Server(trio.current_time() + back_after_s), list[str | None]()

    async def come() -> None:
        ends.append(await ask(outage, server))

    async with trio.open_nursery() as nursery:
        for _ in range(100):
            nursery.start_soon(come)
    is_back = back_after_s < RESTART_S_MAX
    assert ends == ["connected" if is_back else None] * 100
    assert server.tries <= min(back_after_s, RESTART_S_MAX) / TRY_EVERY_S + 1 + 100 * is_back


async def test_a_request_does_not_wait_for_a_backend_that_is_down(autojump_clock: object) -> None:
    outage, server = Outage(), Server(trio.current_time())
    server.is_worth_waiting_for = False
    assert await ask(outage, server) is None
    assert server.tries == 0


async def test_a_refusal_long_after_the_last_one_begins_another_outage(
    autojump_clock: object,
) -> None:
    outage = Outage()
    first = trio.current_time()
    assert outage.note_refusal(first)
    await trio.sleep(RESTART_S_MAX / 2)
    assert not outage.note_refusal(trio.current_time())
    assert outage.since == first
    await trio.sleep(2 * RESTART_S_MAX)
    assert outage.note_refusal(trio.current_time())
    assert outage.since > first


@pytest.mark.parametrize("delay", ["pause", "queue"])
async def test_no_request_gives_up_because_this_node_was_slow(
    autojump_clock: MockClock, delay: str
) -> None:
    class BehindQueue(Server):
        async def connect(self) -> str:
            with own_time.paused():
                await trio.sleep(2 * RESTART_S_MAX)
            return await super().connect()

    outage, ends = Outage(), list[str | None]()
    server = (BehindQueue if delay == "queue" else Server)(back_at=1.0)

    async def come() -> None:
        ends.append(await ask(outage, server))

    async with trio.open_nursery() as nursery:
        for _ in range(100):
            nursery.start_soon(come)
        if delay == "pause":
            await trio.sleep(0.55)
            autojump_clock.jump(2 * RESTART_S_MAX)
    assert ends == ["connected"] * 100
