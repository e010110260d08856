"""Which runs of served and failed clients are an outage, in virtual time."""

import random
from collections.abc import Callable, Iterable

import msgpack
import pytest

from meshlb.core.monitoring.outages import (
    FORGET_S,
    LABEL_SETS_MAX,
    SCOPES_MAX,
    ClientCounts,
    OutageDetector,
    TrafficScope,
)

APP = TrafficScope("n1", "web", "/", "app", "s1")
DOOR = TrafficScope("n1", "web")
Clients = Callable[[int], Iterable[ClientCounts]]


def served(count: int = 1, label_set: TrafficScope = APP) -> ClientCounts:
    return ClientCounts(label_set, count, {}, {})


def failed(count: int = 1, label_set: TrafficScope = APP, reason: str = "5xx") -> ClientCounts:
    return ClientCounts(label_set, 0, {reason: count}, {})


def refused(count: int = 1, label_set: TrafficScope = APP, reason: str = "404") -> ClientCounts:
    return ClientCounts(label_set, 0, {}, {reason: count})


def every(period_s: int, *counts: ClientCounts) -> Clients:
    return lambda now: () if now % period_s else counts


class ClockedDetector:
    def __init__(self) -> None:
        self.detector, self.now = OutageDetector(), 0

    def run(self, seconds: int, *clients: Clients) -> list[int]:
        """Return the number of outages after each step of two seconds."""
        found = []
        for _ in range(seconds // 2):
            counts = [n for each in clients for at in (0, 1) for n in each(self.now + at)]
            self.now += 2
            self.detector.step(counts, self.now)
            found.append(len(self.detector.outages()))
        return found


@pytest.mark.parametrize("outcome", [failed, refused])
@pytest.mark.parametrize(("period_s", "within_s"), [(1, 14), (5, 20), (60, 130), (900, 1_810)])
def test_clients_that_take_turns_at_three_nodes_give_one_steady_outage(
    outcome: Callable[..., ClientCounts], period_s: int, within_s: int
) -> None:
    def clients(make: Callable[..., ClientCounts]) -> Clients:
        return lambda now: every(period_s, make(1, APP._replace(node=f"n{now // period_s % 3}")))(
            now
        )

    scene = ClockedDetector()
    assert not any(scene.run(10 * period_s, clients(served)))
    assert scene.run(within_s, clients(outcome))[-1] == 1
    assert set(scene.run(20 * period_s, clients(outcome))) == {1}
    assert scene.detector.outages()[0].scopes == (TrafficScope(pool="app"),)
    assert scene.run(10 + 2 * period_s, clients(served))[-1] == 0


@pytest.mark.parametrize("others", [2, 500])
@pytest.mark.parametrize(
    ("broken", "scope"),
    [
        (APP._replace(pool="canary"), TrafficScope(pool="canary")),
        (APP._replace(backend="s2"), TrafficScope(pool="app", backend="s2")),
        (APP._replace(route="/pay"), TrafficScope("", "web", "/pay", "app")),
        (APP._replace(node="n2"), TrafficScope("n2", pool="app")),
        (TrafficScope("n2", "web"), TrafficScope("n2", "web")),
    ],
)
def test_the_part_that_fails_is_named(
    broken: TrafficScope, scope: TrafficScope, others: int
) -> None:
    scene = ClockedDetector()
    scene.run(10, every(1, served(others), failed(1, broken)))
    assert [each.scopes for each in scene.detector.outages()] == [(scope,)]


def at_random(share: float, per_s: int) -> Clients:
    draw = random.Random(1).random
    return lambda now: [failed() if draw() < share else served() for _ in range(per_s)]


@pytest.mark.parametrize(("share", "per_s"), [(0.5, 1), (0.2, 5), (0.1, 30)])
def test_an_outage_of_some_clients_does_not_flap(share: float, per_s: int) -> None:
    assert all(ClockedDetector().run(600, at_random(share, per_s))[15:])


@pytest.mark.parametrize("per_s", [1, 5, 30])
def test_stray_errors_neither_begin_nor_prolong_an_outage(per_s: int) -> None:
    scene, strays = ClockedDetector(), at_random(0.01, per_s)
    assert not any(scene.run(1_800, strays))
    assert scene.run(120, every(1, failed(per_s)))[-1]
    assert not any(scene.run(300, strays)[15:])


def test_a_moment_of_failures_and_some_strays_are_not_an_outage() -> None:
    scene = ClockedDetector()
    scene.run(2, every(1, failed(30)))
    assert not any(scene.run(60, every(1, served(15)), every(6, failed())))


def test_an_outage_outlasts_a_night_and_ends_when_the_canary_is_taken_out() -> None:
    for after, idle_s, outages in (([every(1, served())], 0, 0), ([], 40_000, 1), ([], 90_000, 0)):
        scene = ClockedDetector()
        assert scene.run(10, every(1, served(), failed(1, APP._replace(pool="canary"))))[-1]
        scene.now += idle_s
        assert scene.run(16, *after)[-1] == outages


SCANNER = every(1, refused(5), refused(2, DOOR, "handshake"))
USERS = every(1, served(5))


@pytest.mark.parametrize(
    "phases",
    [
        pytest.param([[SCANNER]], id="alone"),
        pytest.param([[USERS], [USERS, SCANNER]], id="among users"),
        pytest.param([[USERS, SCANNER], [SCANNER]], id="users go home"),
        pytest.param([[USERS], [], [SCANNER]], id="at night"),
        pytest.param([[every(60, served())], [every(60, served()), SCANNER]], id="rare users"),
        pytest.param([[every(1_000, served()), SCANNER]], id="finds one page"),
    ],
)
def test_a_scanner_is_not_an_outage(phases: list[list[Clients]]) -> None:
    scene = ClockedDetector()
    for clients in phases:
        assert not any(scene.run(300, *clients))


def test_a_scanner_does_not_hide_that_users_are_locked_out() -> None:
    scene = ClockedDetector()
    scene.run(60, USERS, SCANNER)
    scene.run(16, SCANNER, every(1, refused(1, DOOR, "revoked")))
    assert [each.reasons[0] for each in scene.detector.outages()] == ["revoked"]


@pytest.mark.parametrize("new", [APP._replace(pool="green"), DOOR._replace(route="/new")])
def test_a_new_pool_or_route_that_refuses_the_regular_clients_is_an_outage(
    new: TrafficScope,
) -> None:
    scene = ClockedDetector()
    scene.run(10, USERS)
    scene.detector.note_reload(scene.now)
    assert scene.run(14, every(1, refused(5, new)))[-1] == 1


@pytest.mark.parametrize(("reason", "outages"), [("status_404", 0), ("client_cert_expired", 1)])
def test_after_a_single_served_client_the_reason_decides(reason: str, outages: int) -> None:
    scene = ClockedDetector()
    scene.run(2, USERS)
    assert scene.run(20, every(1, refused(1, APP, reason)))[-1] == outages


def test_the_node_whose_clients_are_overdue_first_is_not_blamed() -> None:
    scene, other = ClockedDetector(), APP._replace(node="n2")
    scene.run(10, every(1, served(), served(1, other)))
    scene.run(2, every(1, refused(), served(1, other)))
    scene.run(10, every(1, refused(), refused(1, other)))
    assert [each.scopes for each in scene.detector.outages()] == [(TrafficScope(pool="app"),)]


def test_many_pools_that_fail_alike_are_one_outage_of_their_listener() -> None:
    scene = ClockedDetector()
    scene.run(10, every(1, *(failed(1, APP._replace(pool=f"p{n}")) for n in range(100))))
    (outage,) = scene.detector.outages()
    assert (outage.service.listener, len(outage.label_sets)) == ("web", LABEL_SETS_MAX)


def test_another_process_continues_an_outage() -> None:
    scene, successor = ClockedDetector(), OutageDetector()
    scene.run(10, USERS)
    assert scene.run(20, every(1, failed(), refused(1, DOOR)))[-1] == 2
    successor.restore(msgpack.unpackb(msgpack.packb(scene.detector.pack())))
    assert successor.outages() == scene.detector.outages()


def test_scopes_are_bounded_and_forgotten() -> None:
    detector = OutageDetector()
    label_sets = (TrafficScope("n1", str(n), "/", str(n), "s1") for n in range(SCOPES_MAX // 8))
    detector.step((served(1, label_set) for label_set in label_sets), 0)
    assert len(detector.pack()["habits"]) == SCOPES_MAX
    detector.forget_idle(FORGET_S)
    assert not detector.pack()["habits"]


@pytest.mark.parametrize(("reason", "outages"), [("unanswered", 0), ("gave_up", 1)])
@pytest.mark.parametrize("earlier_s", [0, 20])
def test_after_a_start_or_a_quiet_night_the_reason_decides(
    reason: str, outages: int, earlier_s: int
) -> None:
    scene = ClockedDetector()
    scene.run(earlier_s, USERS)
    scene.run(600)
    assert scene.run(16, every(1, refused(1, APP, reason)))[-1] == outages
    assert not scene.run(2, USERS)[-1]


def test_a_scanner_that_gives_up_now_and_then_is_not_an_outage() -> None:
    assert not any(ClockedDetector().run(600, SCANNER, every(5, refused(1, APP, "gave_up"))))


def test_refusals_that_begin_with_a_reload_need_only_one_served_client() -> None:
    scene = ClockedDetector()
    scene.run(2, USERS)
    scene.detector.note_reload(scene.now)
    assert scene.run(14, every(1, refused(1, DOOR, "no_route")))[-1] == 1


def test_a_steady_client_that_hangs_is_an_outage_unless_waiting_is_usual() -> None:
    scene = ClockedDetector()
    for outages in (1, 0):
        assert not any(scene.run(30, USERS))
        scene.run(2, every(2, refused(1, APP, "still_waiting")))
        assert scene.run(40)[6:] == [outages] * 14


@pytest.mark.parametrize(
    ("label_set", "reason"), [(DOOR, "proxy_header"), (APP, "closed_unanswered")]
)
def test_steady_clients_of_which_none_was_ever_served_are_a_warning(label_set, reason) -> None:
    assert not any(ClockedDetector().run(3_000, every(60, refused(30, label_set, reason))))
    scene = ClockedDetector()
    scene.run(20, every(1, refused(1, label_set, reason)))
    assert [each.is_minor for each in scene.detector.outages()] == [True]
    assert scene.run(2, USERS) == [0]
    restarted = ClockedDetector()
    restarted.detector.load_baselines(scene.detector.saved_baselines(), 0)
    restarted.run(1_200)
    restarted.run(20, every(1, refused(1, label_set, reason)))
    assert [each.is_minor for each in restarted.detector.outages()] == [True]


@pytest.mark.parametrize("backend", ["s1", "s2"])
def test_an_outage_of_a_one_way_listener_ends_when_data_is_delivered_again(backend: str) -> None:
    scene = ClockedDetector()
    delivered = every(4, refused(9, APP._replace(backend=backend), "unanswered"))
    assert not any(scene.run(20, delivered))
    assert all(scene.run(60, delivered, every(1, failed()))[5:])
    assert all(scene.run(60))
    assert scene.run(8, delivered)[-1] == 0


@pytest.mark.parametrize("outage_s", [20, int(FORGET_S) + 20])
def test_silence_does_not_end_the_outage_of_a_listener_that_had_answers(outage_s: int) -> None:
    scene = ClockedDetector()
    scene.run(20, every(1, served()))
    scene.run(outage_s, every(4, failed()))
    scene.detector.forget_idle(scene.now)
    assert all(scene.run(120, every(4, refused(9, reason="unanswered"))))


def test_deliveries_at_another_node_do_not_hide_the_rare_failures_of_a_one_way_listener() -> None:
    delivered = every(4, refused(9, APP._replace(node="another", backend="s1"), "unanswered"))
    assert ClockedDetector().run(240, delivered, every(60, failed()))[-1]
