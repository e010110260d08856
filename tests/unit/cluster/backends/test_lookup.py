from types import SimpleNamespace

import msgpack
import pytest
import trio

from meshlb.cluster.backends.lookup import (
    ANSWER_S_MAX,
    OPEN_QUERIES_MAX,
    QUERY_TOPIC,
    REPLY_TOPIC,
    BackendLookup,
)
from meshlb.cluster.transport.broadcasts import Broadcasts, Receipt
from meshlb.core.fitness.checks import NO_DUTY, Duty
from meshlb.model import Address, BackendName, NodeName, PoolName, UnixAddress
from meshlb.wire.messages import BEST_EFFORT_NUMBER, Broadcast, BroadcastAck, Payload
from meshlb.wire.topics import Topic
from tests.fakes.mesh import FakeMesh

APP, S2 = PoolName("app"), BackendName("s2")
PLACE = Address("10.0.0.2", 9001)


class LookupPair:
    """Two nodes; the one that seeks has a configuration of the time 100."""

    def __init__(self, *, other_since_ms: int, has_it: bool = True, place: Address = PLACE) -> None:
        self.here, self.there = Here(self), FakeMesh("b", "a")
        self.ahead_s = 0.0
        self.seeker = BackendLookup(
            self.here,  # type: ignore[arg-type]  # alike
            listed=lambda pool, backend: None,
            since_ms=lambda: 100,
            ahead_s=lambda member: self.ahead_s,
        )
        self.other = BackendLookup(
            self.there,  # type: ignore[arg-type]  # alike
            listed=lambda pool, backend: place if has_it and (pool, backend) == (APP, S2) else None,
            since_ms=lambda: other_since_ms,
            ahead_s=lambda member: None,
        )


class Here(FakeMesh):
    """Returns from a broadcast once the other node has answered."""

    def __init__(self, scene: LookupPair) -> None:
        super().__init__("a", "b")
        self.scene = scene

    async def broadcast[T](self, topic: Topic[T], said: T, **_) -> Receipt:
        self.scene.there.hear("a", topic, topic.pack(said))
        for answer, said, to in self.scene.there.told:
            assert to == "a"
            self.hear("b", answer, said)
        return Receipt((NodeName("b"),), (), ())


async def test_an_unknown_backend_is_found_at_a_member_with_a_newer_configuration() -> None:
    assert await LookupPair(other_since_ms=101).seeker.find(APP, S2) == PLACE
    assert await LookupPair(other_since_ms=101).seeker.find(APP, BackendName("s3")) is None
    assert await LookupPair(other_since_ms=101, has_it=False).seeker.find(APP, S2) is None


async def test_an_earlier_configuration_brings_nothing_back() -> None:
    """This node has been reloaded without the backend since then."""
    assert await LookupPair(other_since_ms=99).seeker.find(APP, S2) is None


async def test_a_fast_clock_does_not_make_an_earlier_configuration_the_later_one() -> None:
    for since_ms, place in ((99, None), (101, PLACE)):
        scene = LookupPair(other_since_ms=3_600_000 + since_ms)
        scene.ahead_s = 3_600
        assert await scene.seeker.find(APP, S2) == place


async def test_an_unsolicited_or_malformed_answer_is_ignored() -> None:
    scene = LookupPair(other_since_ms=101, has_it=False)
    said = Payload(msgpack.packb(["app", "s2", str(PLACE), 101]))
    scene.here.hear("b", REPLY_TOPIC, said)
    for nonsense in (b"", b"\xc1", msgpack.packb(["app"]), msgpack.packb([1, 2, 3, 4])):
        scene.here.hear("b", REPLY_TOPIC, nonsense)
        scene.there.hear("a", QUERY_TOPIC, nonsense)
    assert await scene.seeker.find(APP, S2) is None


async def test_a_unix_socket_backend_is_not_shared_with_other_members() -> None:
    scene = LookupPair(other_since_ms=101, place=UnixAddress.at("/run/app.sock"))
    assert await scene.seeker.find(APP, S2) is None
    assert scene.there.told == []


async def test_questions_that_nobody_answers_are_limited_in_number_and_time(autojump_clock) -> None:
    asked = []

    class Silent(FakeMesh):
        async def broadcast(self, topic, said, **_):
            asked.append(said)
            await trio.sleep_forever()

    seeker = BackendLookup(
        Silent("a", "b"), listed=lambda *_: None, since_ms=lambda: 0, ahead_s=lambda member: None
    )
    with trio.fail_after(10 * ANSWER_S_MAX):
        async with trio.open_nursery() as nursery:
            for number in range(OPEN_QUERIES_MAX + 1):
                nursery.start_soon(seeker.find, APP, f"s{number}")
    assert len(asked) == OPEN_QUERIES_MAX


@pytest.mark.parametrize(
    ("given_up", "has_it", "waits"),
    [(Duty.AWAITED, True, False), (Duty.AWAITED, False, True), (NO_DUTY, True, True)],
)
async def test_a_sick_member_is_awaited_only_if_no_other_has_the_backend(
    autojump_clock, nursery, given_up, has_it, waits
) -> None:
    async def answer() -> None:
        await trio.sleep(0.01)
        if has_it:
            found = Broadcast(
                BEST_EFFORT_NUMBER, REPLY_TOPIC.name, REPLY_TOPIC.pack((APP, S2, str(PLACE), 1))
            )
            mesh.broadcasts.receive("well", 1, found)
        mesh.broadcasts.receive("well", 1, BroadcastAck(1))

    mesh = SimpleNamespace(
        broadcasts=Broadcasts(
            lambda *_: None, lambda: ["well", "sick"], is_refused=lambda topic: False
        ),
        fitness=SimpleNamespace(given_up={"sick": given_up}.get),
    )
    nursery.start_soon(answer)
    found = await BackendLookup(
        mesh, listed=lambda *_: None, since_ms=lambda: 0, ahead_s=lambda member: None
    ).find(APP, S2)
    assert (found == PLACE, trio.current_time() >= ANSWER_S_MAX) == (has_it, waits)
