import pytest

from meshlb.nameserver import limits
from meshlb.nameserver.limits import (
    ANSWERS_PER_S,
    BURST,
    NETWORKS_MAX,
    RateLimitAction,
    ResponseRateLimiter,
    network_of,
)


def verdicts(
    judge: ResponseRateLimiter, client: str, count: int, now: float = 0.0
) -> list[RateLimitAction]:
    return [judge.action_for(client, now) for _ in range(count)]


def test_beyond_the_burst_queries_are_alternately_dropped_and_sent_to_tcp() -> None:
    judge = ResponseRateLimiter()
    assert set(verdicts(judge, "192.0.2.1", int(BURST))) == {RateLimitAction.ANSWER}
    beyond = verdicts(judge, "192.0.2.99", 4)
    assert beyond == [RateLimitAction.DROP, RateLimitAction.TRUNCATE] * 2
    assert judge.action_for("192.0.3.1", 0.0) is RateLimitAction.ANSWER, "another network"


def test_there_is_room_again_after_a_while() -> None:
    judge = ResponseRateLimiter()
    verdicts(judge, "2001:db8::1", int(BURST))
    later = verdicts(judge, "2001:db8::2", int(ANSWERS_PER_S) + 1, now=1.0)
    assert later == [RateLimitAction.ANSWER] * int(ANSWERS_PER_S) + [RateLimitAction.DROP]


@pytest.mark.parametrize(
    ("one", "other", "are_one"),
    [
        ("192.0.2.1", "192.0.2.254", True),
        ("192.0.2.1", "192.0.3.1", False),
        ("2001:db8:0:1::1", "2001:db8:0:ff::1", True),
        ("2001:db8:0:1::1", "2001:db8:0:100::1", False),
        ("fe80::1%eth0", "fe80::2", True),
    ],
)
def test_clients_are_grouped_by_network_prefix(one: str, other: str, are_one: bool) -> None:
    assert (network_of(one) == network_of(other)) is are_one


def test_only_so_many_networks_are_remembered(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "NETWORKS_MAX", 2)
    judge = ResponseRateLimiter()
    verdicts(judge, "192.0.2.1", int(BURST))
    judge.action_for("198.51.100.1", 0.0)
    judge.action_for("192.0.2.1", 0.0)
    judge.action_for("203.0.113.1", 0.0)
    assert judge.action_for("192.0.2.1", 0.0) is not RateLimitAction.ANSWER, (
        "who floods is not forgotten"
    )


def test_the_quietest_of_too_many_networks_is_forgotten() -> None:
    judge = ResponseRateLimiter()
    assert verdicts(judge, "192.0.2.1", int(BURST) + 1)[-1] is RateLimitAction.DROP
    for number in range(NETWORKS_MAX):
        judge.action_for(f"10.{number >> 8}.{number & 255}.1", 0.0)
    assert judge.action_for("192.0.2.1", 0.0) is RateLimitAction.ANSWER
