"""Who gets what, here and elsewhere, and how many there may be."""

import pytest

from meshlb.model import NodeName
from meshlb.redis.protocol.patterns import compile_glob
from meshlb.redis.pubsub import subscriptions
from meshlb.redis.pubsub.subscriptions import (
    SUBSCRIPTIONS_BYTES_MAX,
    RemoteSubscribers,
    SubscribedName,
    SubscriptionKind,
    Subscriptions,
    subscription_bytes,
)

NEWS = SubscribedName(SubscriptionKind.CHANNEL, b"news")
ALL = SubscribedName(SubscriptionKind.PATTERN, b"n*")
SHARD = SubscribedName(SubscriptionKind.SHARD, b"news")
B, C = NodeName("b"), NodeName("c")


def receivers(
    table: Subscriptions[str], channel: SubscribedName
) -> list[tuple[SubscribedName, list[str]]]:
    found: dict[SubscribedName, list[str]] = {}
    for name, client in filter(None, table.receivers(channel)):
        found.setdefault(name, []).append(client)
    return list(found.items())


def forget(table: RemoteSubscribers, member: NodeName) -> None:
    for _ in table.forget(member):
        pass


def test_a_publication_goes_to_the_channel_then_to_patterns_and_never_to_shards() -> None:
    table = Subscriptions[str]()
    for client, name in (("x", ALL), ("y", NEWS), ("x", NEWS), ("z", SHARD)):
        table.add(client, name, 0.0)
    assert receivers(table, NEWS) == [(NEWS, ["y", "x"]), (ALL, ["x"])]
    assert receivers(table, SHARD) == [(SHARD, ["z"])]
    assert {name: table.count(name) for name in table.names()} == {ALL: 1, NEWS: 2, SHARD: 1}
    assert table.total == 4


def test_an_unsubscribed_client_gets_nothing_and_leaves_no_state() -> None:
    table = Subscriptions[str]()
    for name in (NEWS, ALL):
        table.add("x", name, 0.0)
        table.remove("x", name)
    assert (receivers(table, NEWS), table.names(), table.total) == ([], [], 0)
    assert table.has_capacity(SUBSCRIPTIONS_BYTES_MAX)


def test_the_size_of_subscriptions_is_bounded() -> None:
    table = Subscriptions[str]()
    long = SubscribedName(SubscriptionKind.CHANNEL, bytes(SUBSCRIPTIONS_BYTES_MAX // 2 - 64))
    table.add("x", long, 0.0)
    assert table.has_capacity(subscription_bytes(long))
    assert not table.has_capacity(subscription_bytes(long) + subscription_bytes(NEWS))


def test_a_channel_meets_just_the_patterns_that_mean_it_however_many_there_are() -> None:
    texts = [b"socket.io#/tenant-%d#*" % number for number in range(3_000)]
    texts += [b"*", b"*7#x", b"socket.io#/tenant-[67]#*", b"socket.io#/tenant-7#x", b"so\\cket*"]
    table = Subscriptions[str]()
    for text in texts:
        table.add("x", SubscribedName(SubscriptionKind.PATTERN, text), 0.0)
    channel = SubscribedName(SubscriptionKind.CHANNEL, b"socket.io#/tenant-7#x")
    wanted = {text for text in texts if compile_glob(text).fullmatch(channel.text)}
    assert len(wanted) == 6
    assert {name.text for name, _ in receivers(table, channel)} == wanted
    for text in texts:
        table.remove("x", SubscribedName(SubscriptionKind.PATTERN, text))
    assert receivers(table, channel) == []


def test_the_counts_of_others_are_added_up_and_end_with_them() -> None:
    elsewhere = RemoteSubscribers()
    elsewhere.update(B, {NEWS: 2, ALL: 1})
    elsewhere.update(C, {NEWS: 1})
    assert (elsewhere.counts()[NEWS], sum(elsewhere.receiver_counts(NEWS))) == (3, 4)
    assert sum(elsewhere.receiver_counts(SHARD)) == 0
    elsewhere.update(B, {NEWS: 1})
    assert sum(elsewhere.receiver_counts(NEWS)) == 3
    elsewhere.update(B, {ALL: 0})
    forget(elsewhere, C)
    assert elsewhere.counts() == {NEWS: 1}
    forget(elsewhere, B)
    assert (elsewhere.counts(), sum(elsewhere.receiver_counts(NEWS))) == ({}, 0)


def test_the_subscriptions_that_a_member_reports_are_bounded(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    room = 16 * 1024 * 1024
    monkeypatch.setattr(subscriptions, "SUBSCRIPTIONS_BYTES_MAX", room)
    elsewhere = RemoteSubscribers()
    long = [
        SubscribedName(SubscriptionKind.CHANNEL, bytes([number]) * 8_000) for number in range(256)
    ]
    elsewhere.update(B, dict.fromkeys(long, 1))
    elsewhere.update(B, {name._replace(text=name.text + b"x"): 1 for name in long})
    for number in range(10):
        more = [name._replace(text=name.text + bytes([number])) for name in long]
        elsewhere.update(B, dict.fromkeys(more, 1))
    known = sum(map(subscription_bytes, elsewhere.counts()))
    assert room - 9_000 < known <= room
    assert subscriptions.NAME_BYTES_MAX > 8_000
