import msgpack
import pytest
import trio
import trio.testing

from meshlb.cluster import reports
from meshlb.cluster.backends.loads import (
    BROADCAST_EVERY_S,
    CONNECTIONS,
    CONNECTIONS_MAX,
    REPEAT_EVERY_S,
    URGENT_EVERY_S,
    WAITING,
    BackendLoads,
    Loads,
)
from meshlb.model import BackendId, BackendName, PoolName
from meshlb.wire.limits import PAYLOAD_BYTES_MAX
from meshlb.wire.messages import Payload
from meshlb.wire.topics import Topic
from tests.fakes.mesh import FakeMesh, a_member

S1, S2 = ((PoolName("app"), BackendName(name)) for name in ("s1", "s2"))


class LoadReporter:
    def __init__(self, topic: Topic[Loads] = CONNECTIONS, *, reports_none: bool = False) -> None:
        self.topic = topic
        self.urgent: dict[BackendId, int] = {}
        self.here: dict[BackendId, int] = {}
        self.mesh = FakeMesh("a", "b", "c")
        self.sums: dict[BackendId, int] = {}
        self.loads = BackendLoads(
            self.mesh,  # type: ignore[arg-type]  # alike
            topic,
            here=lambda: self.here,
            on_change=self.sums.__setitem__,
            urgent=lambda: self.urgent,
            reports_none=reports_none,
        )

    @property
    def told(self) -> list[object]:
        assert all((topic, to) == (self.topic, None) for topic, _, to in self.mesh.told)
        return [msgpack.unpackb(payload) for _, payload, _ in self.mesh.told]

    def hear(self, sender: str, said: bytes) -> None:
        self.mesh.hear(sender, self.topic, said)


def says(*entries: object) -> Payload:
    return Payload(msgpack.packb(entries))


def test_connection_counts_of_other_members_are_summed() -> None:
    scene = LoadReporter()
    scene.hear("b", says([*S1, 3], [*S2, 1]))
    scene.hear("c", says([*S1, 4]))
    assert scene.sums == {S1: 7, S2: 1}
    scene.hear("b", says([*S1, 0]))
    assert scene.sums == {S1: 4, S2: 1}


async def test_queue_lengths_are_broadcast_like_connection_counts(
    nursery: trio.Nursery, autojump_clock: trio.testing.MockClock
) -> None:
    scene = LoadReporter(WAITING)
    scene.here = {S1: 2}
    nursery.start_soon(scene.loads.run)
    await trio.sleep(BROADCAST_EVERY_S / 2)
    assert scene.told == [[[*S1, 2]]]


def test_the_counts_of_a_lost_member_are_dropped() -> None:
    scene = LoadReporter()
    scene.hear("b", says([*S1, 3]))
    scene.hear("c", says([*S1, 4]))
    scene.mesh.lose("b")
    assert scene.sums == {S1: 4}


def test_the_first_report_of_a_restarted_member_replaces_the_counts_of_its_last_process() -> None:
    scene = LoadReporter()
    scene.hear("b", says([*S1, 3], [*S2, 1]))
    scene.mesh.view[1] = a_member("b", boot_id=2)
    scene.hear("b", says([*S2, 2]))
    scene.hear("b", says())
    assert scene.sums == {S1: 0, S2: 2}


async def test_an_idle_node_reports_its_empty_queues_only_on_a_new_stream(
    nursery: trio.Nursery, autojump_clock: trio.testing.MockClock
) -> None:
    scene = LoadReporter(WAITING)
    nursery.start_soon(scene.loads.run)
    await trio.sleep(BROADCAST_EVERY_S * 1.5)
    scene.mesh.told.clear()
    scene.mesh.opened("b")
    await trio.sleep(3 * REPEAT_EVERY_S)
    assert scene.told == [[]]


@pytest.mark.parametrize(
    "payload",
    [
        msgpack.packb([["app", "s1", -1]]),
        msgpack.packb([["app", "s1", CONNECTIONS_MAX + 1]]),
        msgpack.packb([["app", "s1", True]]),
    ],
)
def test_a_malformed_report_changes_nothing(payload: bytes) -> None:
    scene = LoadReporter()
    scene.hear("b", says([*S1, 3]))
    scene.mesh.hear("b", CONNECTIONS, payload)
    assert scene.sums == {S1: 3}


def test_the_backends_in_a_members_report_are_bounded(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(reports, "BACKENDS_MAX", 2)
    scene = LoadReporter()
    scene.hear("b", says(*(["app", f"s{number}", 1] for number in range(5))))
    assert sum(scene.sums.values()) == 2


def test_only_changes_are_sent_and_each_payload_fits() -> None:
    scene = LoadReporter()
    name = "n" * 63
    backends = [(PoolName(name), BackendName(f"{number:063}")) for number in range(1_000)]
    scene.here = dict.fromkeys(backends, CONNECTIONS_MAX * 2)
    pages = scene.loads.pages_to_send()
    assert all(len(CONNECTIONS.pack(page)) <= PAYLOAD_BYTES_MAX for page in pages)
    assert sum(map(len, pages)) == 1_000
    assert scene.loads.pages_to_send() == []
    del scene.here[backends[0]]
    assert scene.loads.pages_to_send() == [((*backends[0], 0),)]


async def test_changes_are_sent_each_second_and_the_full_state_periodically(
    nursery: trio.Nursery, autojump_clock: trio.testing.MockClock
) -> None:
    scene = LoadReporter()
    scene.here = {S1: 2}
    nursery.start_soon(scene.loads.run)
    await trio.sleep(BROADCAST_EVERY_S / 2)
    assert scene.told == [[[*S1, 2]]]
    scene.here = {S1: 2, S2: 1}
    await trio.sleep(BROADCAST_EVERY_S)
    assert scene.told[1:] == [[[*S2, 1]]]
    await trio.sleep(REPEAT_EVERY_S)
    assert scene.told[2:] == [[[*S1, 2], [*S2, 1]]]


async def test_urgent_changes_are_sent_sooner(
    nursery: trio.Nursery, autojump_clock: trio.testing.MockClock
) -> None:
    scene = LoadReporter()
    scene.urgent = {S1: 1}
    scene.here = {S1: 1, S2: 1}
    nursery.start_soon(scene.loads.run)
    await trio.sleep(URGENT_EVERY_S / 2)
    scene.here = {S1: 2, S2: 2}
    scene.urgent = {S1: 2}
    await trio.sleep(URGENT_EVERY_S)
    assert scene.told == [[[*S1, 1], [*S2, 1]], [[*S1, 2]]]
    await trio.sleep(BROADCAST_EVERY_S)
    assert scene.told[2:] == [[[*S2, 2]]]


async def test_a_newcomer_gets_the_full_state(
    nursery: trio.Nursery, autojump_clock: trio.testing.MockClock
) -> None:
    scene = LoadReporter()
    scene.here = {S1: 2}
    nursery.start_soon(scene.loads.run)
    await trio.sleep(BROADCAST_EVERY_S * 1.5)
    scene.mesh.view.append(a_member("d"))
    await trio.sleep(BROADCAST_EVERY_S)
    assert scene.told == [[[*S1, 2]]] * 2


async def test_a_new_stream_gets_the_full_state_even_if_there_is_no_load(
    nursery: trio.Nursery, autojump_clock: trio.testing.MockClock
) -> None:
    scene = LoadReporter(reports_none=True)
    nursery.start_soon(scene.loads.run)
    await trio.sleep(BROADCAST_EVERY_S * 1.5)
    scene.mesh.opened("b")
    await trio.sleep(BROADCAST_EVERY_S)
    assert scene.told == [[], []]


async def test_the_load_of_a_silent_member_is_unknown(
    nursery: trio.Nursery, autojump_clock: trio.testing.MockClock
) -> None:
    scene = LoadReporter()
    nursery.start_soon(scene.loads.run)
    scene.hear("b", says())
    await trio.sleep(REPEAT_EVERY_S)
    assert (scene.loads.knows("b"), scene.loads.knows("c")) == (True, False)


def test_a_backend_that_is_gone_is_forgotten_once_all_have_heard_of_its_end() -> None:
    scene = LoadReporter()
    scene.here = {S1: 3}
    assert scene.loads.pages_to_send()
    scene.here = {}
    for _ in range(2):
        assert scene.loads.pages_to_send(everything=True) == [((*S1, 0),)]
    assert scene.loads.pages_to_send(everything=True) == []


async def test_a_node_reports_no_larger_count_than_its_peers_take(nursery, autojump_clock) -> None:
    scene = LoadReporter()
    scene.here = {S1: CONNECTIONS_MAX + 1}
    nursery.start_soon(scene.loads.run)
    await trio.sleep(BROADCAST_EVERY_S / 2)
    assert scene.told == [[[*S1, CONNECTIONS_MAX]]]
