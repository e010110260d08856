"""Invariant 19: a short gap costs a connected subscriber no message, and a long one is told."""

import msgpack
import pytest

from meshlb.cluster.transport.broadcasts import BACKLOG_BYTES_MAX
from meshlb.redis.pubsub import payloads
from meshlb.redis.pubsub.receiver import EXIT_NOTICE_S_MAX, LinkEnd, PeerState
from meshlb.redis.pubsub.replay_log import (
    ENTRY_OVERHEAD_BYTES,
    KEEP_S_MAX,
    LOG_BYTES_MAX,
    SPARE_BYTES_MAX,
    LogLimit,
    ReplayLog,
)
from meshlb.redis.pubsub.sender import ABSENT_S_MAX, KEEP_S_MIN, LATE_WINDOW
from meshlb.redis.pubsub.subscriptions import NAME_BYTES_MAX, SubscribedName, SubscriptionKind
from tests.sim.pubsub import (
    EVENTS,
    NEWS,
    STEP_S,
    Cluster,
    Node,
    Subscriber,
    run_losses,
    run_short_gaps,
)

MEGABYTE = 1 << 20


def subscribed(seed: int = 1, **options: object) -> Cluster:
    """Three nodes with fast links, each with a subscriber."""
    cluster = Cluster(seed, **options)
    cluster.delay_s, cluster.link_capacity = 0.0, 64
    for node in cluster.nodes:
        cluster.subscribe(node)
    cluster.time += KEEP_S_MAX  # In their first minute, nodes keep everything.
    for node in cluster.nodes:
        node.hub._upkeep_at = node.now()
    cluster.run(2)
    return cluster


def kept_bytes(node: Node) -> int:
    return node.hub._sender._log.size_bytes


def are_connected(cluster: Cluster) -> list[bool]:
    return [subscriber.is_connected for subscriber in cluster.subscribers]


@pytest.mark.parametrize("seed", [*range(20), 218])
def test_subscribers_get_each_message_once_and_in_order_through_short_gaps(seed: int) -> None:
    """In 218, a link breaks during the replay to a node whose clock has stood still."""
    cluster = run_short_gaps(seed)
    assert all(subscriber.got for subscriber in cluster.subscribers)


@pytest.mark.parametrize("seed", [*range(20), 145])
def test_a_subscriber_that_has_missed_a_message_is_disconnected(seed: int) -> None:
    """In 145, a client subscribes in the moment in which its node starts."""
    run_losses(seed)


def test_a_cut_of_nearly_a_minute_loses_nothing() -> None:
    cluster = subscribed()
    cluster.cut_off(cluster.nodes[0], KEEP_S_MAX - 2)
    cluster.check()


def test_a_long_cut_in_which_nothing_is_published_disconnects_nobody() -> None:
    cluster = subscribed()
    cluster.settle()
    cluster.cut_off(cluster.nodes[0], 2 * KEEP_S_MAX)
    cluster.messages_per_step = 0.1
    cluster.run(2)
    cluster.check()


@pytest.mark.parametrize("fault", [Cluster.cut_off, Cluster.stall])
def test_after_a_long_absence_the_subscribers_that_lack_messages_are_disconnected(fault) -> None:
    cluster = subscribed()
    fault(cluster, cluster.nodes[0], KEEP_S_MAX + 20)
    cluster.settle()
    is_silent = fault is Cluster.stall  # A stalled node publishes nothing that others could miss.
    assert are_connected(cluster) == [False, is_silent, is_silent]
    assert all(node.hub.counters.missed for node in cluster.nodes[1:])


def test_the_count_of_lost_messages_is_what_subscribers_have_missed() -> None:
    cluster = subscribed()
    for node in cluster.nodes:
        cluster.subscribe(node, EVENTS)
    for subscriber in cluster.subscribers:
        subscriber.disconnect = lambda: None  # They go on listening, to show what is missing.
    cluster.run(1)
    cluster.cut_off(cluster.nodes[0], KEEP_S_MAX + 20)
    cluster.settle()
    missed = [cluster.missed(each) for each in cluster.subscribers if each.node != "a"]
    assert cluster.nodes[0].hub.counters.missed == sum(map(len, missed)) > 0


def test_a_subscriber_that_came_after_the_lost_messages_stays_connected() -> None:
    cluster = subscribed()
    cluster.begin_cut(cluster.nodes[0])
    cluster.run(KEEP_S_MAX)
    late = cluster.subscribe(cluster.nodes[0])
    cluster.run(10)
    cluster.heal(cluster.nodes[0])
    cluster.settle()
    assert are_connected(cluster) == [False, False, False, True]
    assert cluster.missed(late) == []


def channel(text: bytes) -> SubscribedName:
    return SubscribedName(SubscriptionKind.CHANNEL, text)


def pattern(text: bytes) -> SubscribedName:
    return SubscribedName(SubscriptionKind.PATTERN, text)


def sharded(text: bytes) -> SubscribedName:
    return SubscribedName(SubscriptionKind.SHARD, text)


def disconnected_by(
    lost: list[SubscribedName], names: list[SubscribedName], *, with_upgrade: bool = False
) -> list[SubscribedName]:
    """Return the `names` whose subscribers are disconnected after a stall that costs `lost`."""
    cluster = subscribed()
    absent, publisher, _ = cluster.nodes
    subscribers = [cluster.subscribe(absent, name) for name in names]
    for name in names:  # These have arrived, and so concern nobody.
        cluster.publish(publisher, name if name.kind is not SubscriptionKind.PATTERN else NEWS)
    cluster.settle()
    absent.is_stalled = True
    cluster.begin_cut(absent)
    for name in lost:
        cluster.publish(publisher, name)
    cluster.run(KEEP_S_MAX + 5)
    if with_upgrade:
        cluster.upgrade(publisher)
    absent.is_stalled = False
    cluster.heal(absent)
    cluster.settle()
    assert publisher.hub.limits_reached == {LogLimit.AGE: 1}
    return [each.channel for each in subscribers if not each.is_connected]


@pytest.mark.parametrize("with_upgrade", [False, True])
def test_a_loss_disconnects_only_the_subscribers_that_it_may_concern(with_upgrade: bool) -> None:
    longest = channel(b"x" * NAME_BYTES_MAX)
    lost = [channel(b"room:1"), channel(b""), sharded(b"orders"), EVENTS, longest]
    patterns = [pattern(text) for text in (b"*", b"room:?", b"*:1", b"__keyevent@*", b"x*x")]
    others = [NEWS, channel(b"room:"), channel(b"room:12"), sharded(b"room:1"), channel(b"orders")]
    others += [pattern(text) for text in (b"room:*2", b"ord*", b"__keyspace@*", b"room:1?")]
    names = lost + patterns + others
    assert disconnected_by(lost, names, with_upgrade=with_upgrade) == lost + patterns


@pytest.mark.parametrize("width", [1, 300])
def test_many_lost_channels_fit_one_report_that_covers_them_all(width: int) -> None:
    lost = [channel((b"user:%d" % number).ljust(width, b"x")) for number in range(5_000)]
    concerned = [*lost[::250], pattern(b"user:4999*"), pattern(b"*4321*")]
    others = [NEWS, channel(b"user"), pattern(b"room:*")]
    assert disconnected_by(lost, concerned + others) == concerned


def test_a_subscriber_is_judged_by_the_last_loss_on_its_own_channel() -> None:
    cluster = subscribed()
    absent, publisher, _ = cluster.nodes
    cluster.settle()
    cluster.begin_cut(absent)
    cluster.publish(publisher, NEWS)
    cluster.run(2)
    cluster.subscribe(absent, NEWS)
    cluster.run(2)
    cluster.publish(publisher, channel(b"others"))
    cluster.run(KEEP_S_MAX + 5)
    cluster.heal(absent)
    cluster.settle()
    assert are_connected(cluster) == [False, True, True, True]

    cluster.run(KEEP_S_MIN)
    assert not publisher.hub._sender._log.dropped_channels.pack()["latest"], "nobody needs them"


def test_a_report_without_channels_stands_for_all_of_them() -> None:
    """Release 0.9.0 sends such reports."""
    cluster = subscribed()
    node = cluster.nodes[0]
    for name in pattern(b"a*b"), sharded(b"orders"):
        cluster.subscribe(node, name)
    start = payloads.REPLAY_STARTS.unpack(msgpack.packb([[1, 1, 1], 0, 1, 0]))
    node.hub.on_replay_start("b", start)
    node.hub.jobs.finish_all()
    assert not any(subscriber.is_connected for subscriber in node.subscribers)


@pytest.mark.parametrize("size", [1, 3])
@pytest.mark.parametrize("age_s", [2, KEEP_S_MAX + 2])
def test_a_healthy_node_keeps_little_of_a_flood(size: int, age_s: float) -> None:
    cluster = Cluster(1, size)
    cluster.delay_s, cluster.link_capacity, cluster.messages_per_step = 0.0, 100_000, 0
    cluster.run(age_s)
    for _ in range(100):
        for _ in range(10):
            cluster.publish(cluster.nodes[0], size=10_000)
        cluster.run(STEP_S)
        assert kept_bytes(cluster.nodes[0]) < 2 * SPARE_BYTES_MAX


def restart_into_cut(cluster: Cluster, node: Node, *, cut_off: Node) -> None:
    """Stop `node` while its links work, and start it during a cut."""
    cluster.settle()
    cluster.stop(node)
    cluster.begin_cut(cut_off)
    cluster.start(node)


def test_a_restarted_node_keeps_a_flood_for_a_member_that_it_has_not_met() -> None:
    cluster = subscribed()
    absent, restarted, _ = cluster.nodes
    restart_into_cut(cluster, restarted, cut_off=absent)
    for _ in range(10):
        cluster.publish(restarted, size=MEGABYTE)
        cluster.run(1)
    cluster.heal(absent)
    cluster.check()


@pytest.mark.parametrize("is_before", [True, False])
def test_a_flood_at_a_node_that_is_cut_off_disconnects_the_majoritys_subscribers(is_before) -> None:
    cluster = subscribed()
    absent, upgraded, _ = cluster.nodes
    if is_before:
        cluster.upgrade(upgraded)
        cluster.run(1)
    cluster.begin_cut(absent)
    if not is_before:
        cluster.upgrade(upgraded)
    for _ in range(40):
        cluster.publish(absent, size=MEGABYTE)
    cluster.run(8)
    cluster.heal(absent)
    cluster.settle()
    assert absent.hub.counters.missed
    assert are_connected(cluster) == [True, False, False]


def hear_all(cluster: Cluster, node: Node) -> list[Subscriber]:
    """Subscribe at `node` in every way."""
    names = NEWS, EVENTS, pattern(b"a*b"), sharded(b"orders")
    return [cluster.subscribe(node, name) for name in names]


@pytest.mark.parametrize("end", [Cluster.crash, Cluster.stop])
@pytest.mark.parametrize("returns", [True, False])
@pytest.mark.parametrize("is_publisher_cut_off", [True, False])
@pytest.mark.parametrize("with_upgrade", [True, False])
def test_a_node_that_ends_in_a_gap_disconnects_the_subscribers(
    end, returns: bool, is_publisher_cut_off: bool, with_upgrade: bool
) -> None:
    cluster = subscribed()
    node, publisher, other = cluster.nodes
    subscribers = hear_all(cluster, node)
    cluster.run(1)
    absent = publisher if is_publisher_cut_off else node
    cluster.begin_cut(absent)
    end(cluster, publisher)
    if with_upgrade:
        cluster.upgrade(node)
    if returns:
        cluster.start(publisher)
    cluster.heal(absent)
    cluster.settle()
    assert not any(subscriber.is_connected for subscriber in subscribers)
    assert other.subscribers[0].is_connected != is_publisher_cut_off

    again = hear_all(cluster, node)
    cluster.settle()
    assert all(subscriber.is_connected for subscriber in again)
    if not returns:
        cluster.start(publisher)
        cluster.settle()
        # A node whose address has only refused connections may have run on behind a firewall.
        assert {subscriber.is_connected for subscriber in again} == {end is Cluster.stop}


@pytest.mark.parametrize("end", [Cluster.crash, Cluster.stop])
@pytest.mark.parametrize("down_s", [0, 20, ABSENT_S_MAX + 20])
def test_a_node_that_ends_with_working_links_disconnects_nobody(end, down_s: float) -> None:
    cluster = subscribed()
    node, publisher, _ = cluster.nodes
    hear_all(cluster, node)
    cluster.run(5)
    cluster.settle()
    cluster.publish(publisher)
    end(cluster, publisher)
    cluster.run(down_s)
    if down_s:
        cluster.upgrade(node)
    cluster.start(publisher)
    cluster.check()


@pytest.mark.parametrize("end", [Cluster.crash, Cluster.stop])
def test_a_node_that_ends_before_its_replay_is_over_disconnects_the_subscribers(end) -> None:
    cluster = subscribed()
    absent, publisher, _ = cluster.nodes
    cluster.settle()
    cluster.begin_cut(absent)
    for _ in range(LATE_WINDOW):
        cluster.publish(publisher)
    cluster.run(5)
    cluster.heal(absent)
    cluster.run(3 * STEP_S)
    end(cluster, publisher)
    cluster.settle()
    assert 0 < len(cluster.missed(absent.subscribers[0])) < LATE_WINDOW
    assert are_connected(cluster) == [False, True]


def test_a_node_that_closes_its_links_and_ends_later_disconnects_the_subscribers() -> None:
    cluster = subscribed()
    publisher = cluster.nodes[0]
    cluster.close_links(publisher, LinkEnd.CLOSED_BY_PEER)
    cluster.run(EXIT_NOTICE_S_MAX + 3)
    cluster.restart(publisher)
    cluster.settle()
    assert are_connected(cluster) == [False, False]


@pytest.mark.parametrize("down_s", [EXIT_NOTICE_S_MAX + 3, ABSENT_S_MAX + 5])
@pytest.mark.parametrize("with_upgrade", [True, False])
def test_a_crash_with_working_links_disconnects_nobody_even_if_no_dial_is_refused(
    down_s: float, with_upgrade: bool
) -> None:
    cluster = subscribed()
    node, publisher, _ = cluster.nodes
    cluster.crash(publisher)
    publisher.is_cut_off = True
    if with_upgrade:
        cluster.upgrade(node)
    cluster.run(down_s)
    cluster.start(publisher)
    cluster.heal(publisher)
    cluster.check()


def test_a_restart_behind_a_cut_after_a_crash_with_working_links_disconnects_nobody() -> None:
    cluster = subscribed()
    publisher = cluster.nodes[0]
    cluster.crash(publisher)
    cluster.run(2)
    cluster.start(publisher)
    for peer in cluster.nodes[1:]:  # The links fail at once, while gossip gets through.
        del peer.outgoing[publisher.name], publisher.outgoing[peer.name]
        peer.hub.on_link_closed(publisher.name)
        publisher.hub.on_link_closed(peer.name)
    cluster.run(EXIT_NOTICE_S_MAX + 3)
    cluster.connect()
    cluster.check()


@pytest.mark.parametrize("with_upgrade", [True, False])
def test_a_sign_of_life_shows_that_a_closed_link_was_no_crash(with_upgrade: bool) -> None:
    cluster = subscribed()
    publisher, node, _ = cluster.nodes
    cluster.close_links(publisher, LinkEnd.CLOSED_BY_PEER)
    publisher.is_cut_off = True
    cluster.run(2)
    if with_upgrade:
        cluster.upgrade(node)
    node.hub.upkeep(is_in_majority=True, survivors=[publisher.name])
    cluster.restart(publisher)
    cluster.heal(publisher)
    cluster.settle()
    assert are_connected(cluster) == [False, True]


def test_a_forgotten_node_that_runs_on_and_restarts_disconnects_the_subscribers_again() -> None:
    cluster = subscribed()
    publisher, node, _ = cluster.nodes
    cluster.begin_cut(publisher)
    node.hub.upkeep(is_in_majority=True, states={publisher.name: PeerState.SEEMS_ENDED})
    assert not node.subscribers[0].is_connected
    again = cluster.subscribe(node)
    cluster.run(2)
    cluster.publish(publisher)
    cluster.restart(publisher)
    cluster.heal(publisher)
    cluster.settle()
    assert not again.is_connected


@pytest.mark.parametrize("is_cut_off", [True, False])
def test_an_upgrade_from_0_10_0_disconnects_nobody_for_a_peer_that_has_left(is_cut_off) -> None:
    cluster = subscribed()
    node, publisher, _ = cluster.nodes
    if is_cut_off:
        cluster.begin_cut(publisher)
    (cluster.crash if is_cut_off else cluster.stop)(publisher)
    cluster.run(2)
    pack = node.hub._receiver.pack
    node.hub._receiver.pack = lambda: [(*source[:4], True) for source in pack()]
    cluster.upgrade(node)
    cluster.run(2)
    cluster.start(publisher)
    cluster.heal(publisher)
    cluster.settle()
    assert node.subscribers[0].is_connected != is_cut_off


def test_a_stalled_node_does_not_take_a_closed_link_for_a_crash_with_working_links() -> None:
    cluster = subscribed()
    stalled, publisher, _ = cluster.nodes
    stalled.is_stalled = True
    cluster.run(10)
    cluster.crash(publisher)
    stalled.is_stalled = False
    cluster.settle()
    assert are_connected(cluster) == [False, True]


@pytest.mark.parametrize("is_link_read_first", [True, False])
@pytest.mark.parametrize(("closed_after_s", "stays"), [(1.0, True), (2.6, False)])
def test_in_a_short_stall_only_an_early_close_is_a_crash_with_working_links(
    closed_after_s: float, stays: bool, is_link_read_first: bool
) -> None:
    """Later, the peer may have taken the node for dead, closed the link, and gone on."""
    cluster = subscribed()
    stalled, publisher, _ = cluster.nodes
    stalled.hub.upkeep(is_in_majority=True)
    stalled.is_stalled = True
    cluster.run(2.8)
    stalled.is_stalled = False
    if not is_link_read_first:
        stalled.hub.upkeep(is_in_majority=True)
    del stalled.outgoing[publisher.name], publisher.outgoing[stalled.name]
    publisher.hub.on_link_closed(stalled.name)
    stalled.hub.on_link_closed(publisher.name, LinkEnd.CLOSED_BY_PEER, age_s=2.8 - closed_after_s)
    cluster.crash(publisher)
    cluster.settle()
    assert are_connected(cluster) == [stays, True]


@pytest.mark.parametrize("announces_its_end", [True, False])
def test_only_of_an_older_node_is_it_enough_to_hear_that_it_has_left(announces_its_end) -> None:
    """Releases up to 0.10.0 do not announce their last publication."""
    cluster = subscribed()
    node, publisher, _ = cluster.nodes
    cluster.settle()
    if not announces_its_end:
        node.hub._receiver._sources[publisher.name].last = None
    publisher.hub.announce_end = lambda: None
    cluster.stop(publisher)
    cluster.settle()
    assert node.subscribers[0].is_connected != announces_its_end


def test_a_node_that_never_returns_disconnects_the_subscribers_once_after_a_while() -> None:
    cluster = subscribed()
    node, absent, _ = cluster.nodes
    cluster.settle()
    cluster.begin_cut(absent)
    cluster.run(ABSENT_S_MAX - 5)
    assert all(are_connected(cluster))
    cluster.run(10)
    assert not any(are_connected(cluster))

    again = cluster.subscribe(node)
    cluster.upgrade(node)
    cluster.run(5)
    assert again.is_connected
    cluster.publish(absent)
    cluster.restart(absent)
    cluster.heal(absent)
    cluster.settle()
    assert not again.is_connected


def test_a_node_that_is_restored_from_a_snapshot_disconnects_the_subscribers() -> None:
    cluster = subscribed()
    publisher = cluster.nodes[0]
    snapshot = publisher.hub._sender._log.pack()
    cluster.run(5)
    cluster.settle()
    cluster.close_links(publisher)
    publisher.hub._sender._log = ReplayLog()
    publisher.hub._sender._log.restore(snapshot)
    cluster.publish(publisher)
    cluster.connect()
    cluster.settle()
    assert are_connected(cluster) == [True, False, False]


@pytest.mark.parametrize("down_s", [1, ABSENT_S_MAX + 5])
@pytest.mark.parametrize("cut_s", [30, KEEP_S_MAX + 20])
def test_a_node_that_starts_in_a_cut_learns_of_what_it_has_lost_since(down_s, cut_s) -> None:
    cluster = subscribed()
    node, publisher, _ = cluster.nodes
    cluster.settle()
    cluster.stop(node)
    cluster.run(down_s)
    node.is_cut_off = True
    cluster.start(node)
    subscriber = cluster.subscribe(node)
    cluster.run(1)
    cluster.publish(publisher)
    cluster.run(cut_s)
    cluster.heal(node)
    cluster.check_that_losses_are_told()
    assert subscriber.is_connected == (cut_s < KEEP_S_MAX and down_s < ABSENT_S_MAX)


@pytest.mark.parametrize("with_upgrade", [True, False])
@pytest.mark.parametrize("is_written", [True, False])
def test_a_subscription_to_events_that_is_made_in_a_gap_ends_if_an_event_was_skipped(
    is_written: bool, with_upgrade: bool
) -> None:
    cluster = subscribed()
    node, publisher, _ = cluster.nodes
    known = cluster.subscribe(node, channel(b"__keyevent@0__:set"))
    cluster.settle()
    cluster.publish(publisher, EVENTS)  # This one is older than the subscriptions.
    cluster.begin_cut(node)
    new = [cluster.subscribe(node, name) for name in (EVENTS, pattern(b"*"))]
    others = [cluster.subscribe(node, name) for name in (known.channel, pattern(b"room:*"))]
    cluster.run(1)
    if is_written:
        cluster.publish(publisher, EVENTS)
    if with_upgrade:
        cluster.upgrade(publisher)
    cluster.heal(node)
    cluster.settle()
    assert [subscriber.is_connected for subscriber in new] == [not is_written] * 2
    assert all(subscriber.is_connected for subscriber in (known, *others))


@pytest.mark.parametrize("is_upgrade", [False, True])
@pytest.mark.parametrize("steps", range(12))
def test_a_skipped_event_is_told_even_if_the_next_link_does_not_last(
    steps: int, is_upgrade: bool
) -> None:
    cluster = subscribed()
    node, publisher, _ = cluster.nodes
    cluster.settle()
    cluster.begin_cut(node)
    subscriber = cluster.subscribe(node, EVENTS)
    cluster.run(1)
    cluster.publish(publisher, EVENTS)
    cluster.heal(node)
    cluster.run(steps * STEP_S)
    if is_upgrade:
        cluster.upgrade(publisher)
    else:
        cluster.open_link(node, publisher)  # Both nodes have dialled, and one link gives way.
    cluster.settle()
    assert not subscriber.is_connected


def test_events_that_are_no_longer_kept_for_an_absent_node_disconnect_its_subscribers() -> None:
    cluster = subscribed()
    node, publisher, _ = cluster.nodes
    cluster.subscribe(node, EVENTS)
    cluster.settle()
    cluster.begin_cut(node)
    cluster.run(ABSENT_S_MAX + 5)
    again = cluster.subscribe(node, EVENTS)
    cluster.run(1)
    cluster.publish(publisher, EVENTS)
    cluster.heal(node)
    cluster.settle()
    assert not again.is_connected


def test_a_flood_during_its_own_upgrade_makes_a_node_disconnect_its_subscribers() -> None:
    cluster = subscribed()
    upgraded, publisher, _ = cluster.nodes
    upgraded.hub.pause()
    cluster.link_capacity = 100_000
    for _ in range(40):
        cluster.publish(publisher, size=MEGABYTE)
    cluster.upgrade(upgraded)
    cluster.settle()
    assert are_connected(cluster) == [False, True, True]


@pytest.mark.parametrize("with_upgrade", [False, True])
def test_a_late_message_skips_only_subscriptions_that_are_younger(with_upgrade: bool) -> None:
    cluster = subscribed()
    node = cluster.nodes[0]
    cluster.begin_cut(node)
    cluster.run(5)
    young = cluster.subscribe(node)
    if with_upgrade:
        cluster.upgrade(node)
    cluster.run(5)
    cluster.heal(node)
    cluster.check()
    assert min(cluster.sent[number].at for number in young.got) > young.since - 0.2


@pytest.mark.parametrize("frozen", [0, 1])
def test_a_clock_that_stood_still_makes_no_subscription_seem_younger(frozen: int) -> None:
    cluster = subscribed()
    cluster.begin_cut(cluster.nodes[0])
    cluster.subscribe(cluster.nodes[0])
    cluster.run(3)
    cluster.nodes[frozen].is_stalled = cluster.nodes[frozen].is_clock_frozen = True
    cluster.run(20)
    cluster.nodes[frozen].is_stalled = cluster.nodes[frozen].is_clock_frozen = False
    cluster.heal(cluster.nodes[0])
    cluster.check()


def test_a_dead_peer_costs_bounded_memory_and_in_the_end_none() -> None:
    cluster = subscribed()
    dead, publisher, _ = cluster.nodes
    dead.is_stalled = True
    cluster.begin_cut(dead)
    cluster.messages_per_step = 0
    for _ in range(40):
        cluster.publish(publisher, size=MEGABYTE)
        cluster.run(0.2)
    assert LOG_BYTES_MAX - 2 * MEGABYTE < kept_bytes(publisher) <= LOG_BYTES_MAX

    cluster.time += ABSENT_S_MAX
    cluster.publish(publisher)
    cluster.run(KEEP_S_MIN + 2)
    assert (kept_bytes(publisher), publisher.hub._sender.absent_since) == (0, {})

    dead.is_stalled = False
    cluster.heal(dead)
    cluster.settle()
    assert not dead.subscribers[0].is_connected


def test_a_peer_whose_link_is_too_slow_loses_whole_messages_and_they_are_counted() -> None:
    cluster = subscribed()
    cluster.settle()
    for _ in range(40):
        cluster.publish(cluster.nodes[0], size=MEGABYTE)
    cluster.settle()
    assert cluster.nodes[0].hub.counters.missed == 16
    assert cluster.nodes[0].hub.limits_reached == {LogLimit.SIZE: 2}
    assert are_connected(cluster) == [True, False, False]


def test_acknowledged_messages_are_not_kept() -> None:
    cluster = subscribed()
    cluster.settle()
    cluster.publish(cluster.nodes[0])
    cluster.run(KEEP_S_MIN - 1)
    assert ENTRY_OVERHEAD_BYTES < kept_bytes(cluster.nodes[0]) < 100
    cluster.run(3)
    assert kept_bytes(cluster.nodes[0]) == 0


def test_events_are_kept_only_for_an_absent_peer_that_subscribes_to_them() -> None:
    cluster = subscribed()
    cluster.settle()
    cluster.begin_cut(cluster.nodes[0])
    cluster.publish(cluster.nodes[1], EVENTS)
    assert kept_bytes(cluster.nodes[1]) == 0


@pytest.mark.parametrize("seconds", [30, KEEP_S_MAX + 20])
def test_a_restarted_node_reaches_the_subscribers_of_a_peer_that_it_meets_later(seconds) -> None:
    cluster = subscribed()
    absent, restarted, _ = cluster.nodes
    restart_into_cut(cluster, restarted, cut_off=absent)
    for _ in range(10):
        cluster.publish(restarted)
    cluster.run(seconds)
    cluster.heal(absent)
    if seconds < KEEP_S_MAX:
        cluster.check()
    else:
        cluster.settle()
        assert are_connected(cluster) == [False, True]


@pytest.mark.parametrize("cut_off", [0, 1])
@pytest.mark.parametrize("failures", [[False], [True], [False, False]])
def test_an_upgraded_node_gets_what_a_restarted_peer_has_kept_for_it(cut_off, failures) -> None:
    cluster = subscribed()
    upgraded, restarted, _ = cluster.nodes
    restart_into_cut(cluster, restarted, cut_off=cluster.nodes[cut_off])
    cluster.publish(restarted)
    cluster.run(1)
    for fails in failures:
        cluster.upgrade(upgraded, fails=fails)
    cluster.heal(cluster.nodes[cut_off])
    cluster.check()


@pytest.mark.parametrize("cut_off", [0, 1])
@pytest.mark.parametrize("seconds", [0, 3, 12])
def test_a_subscription_that_the_publisher_does_not_know_yet_gets_the_messages_of_scripts(
    cut_off: int, seconds: int
) -> None:
    cluster = subscribed()
    cluster.settle()
    channel = NEWS._replace(text=b"unlocked")
    subscriber = cluster.subscribe(cluster.nodes[0], channel)
    cluster.nodes[1].hub.publish_without_count(payloads.Publication(channel, b"7"))
    cluster.nodes[1].hub.jobs.finish_all()
    cluster.cut_off(cluster.nodes[cut_off], seconds)
    cluster.settle()
    assert subscriber.got == [7]


def test_a_backlog_is_sent_only_as_fast_as_the_peer_delivers_it() -> None:
    cluster = subscribed()
    cluster.link_capacity = 100_000
    absent, publisher, _ = cluster.nodes
    cluster.settle()
    cluster.begin_cut(absent)
    for _ in range(10 * LATE_WINDOW):
        cluster.publish(publisher)
    cluster.heal(absent)
    for _ in range(15):
        cluster.run(STEP_S)
        assert len(publisher.outgoing[absent.name]) <= LATE_WINDOW + 4
    assert cluster.missed(cluster.subscribers[0]) == [], "it waits for the upkeep"


def test_more_subscriptions_than_a_link_can_queue_reach_a_peer_that_returns() -> None:
    cluster = subscribed()
    node, peer, _ = cluster.nodes
    cluster.begin_cut(node)
    count = 2 * BACKLOG_BYTES_MAX // NAME_BYTES_MAX
    names = [channel((b"%d" % number).ljust(NAME_BYTES_MAX)) for number in range(count)]
    node.hub.subscribe(node.subscribers[0], names)
    cluster.heal(node)
    for _ in range(40):
        node.hub.jobs.finish_all()
        assert sum(len(payload) for *_, payload in node.outgoing[peer.name]) < BACKLOG_BYTES_MAX
        cluster.run(STEP_S)
    assert all(peer.hub.subscriber_count(name) == 1 for name in names)
    cluster.check()


def test_a_replay_goes_on_while_the_link_is_full_in_the_other_direction() -> None:
    cluster = subscribed()
    busy, publisher, _ = cluster.nodes
    cluster.settle()
    cluster.begin_cut(busy)
    for _ in range(3 * LATE_WINDOW):
        cluster.publish(publisher)
    busy.offer = lambda topic, item, to: tuple(to)
    cluster.heal(busy)
    cluster.run(10)
    assert cluster.missed(cluster.subscribers[0]) == []


def test_a_dropped_acknowledgement_is_repeated_at_the_next_upkeep() -> None:
    cluster = subscribed()
    cluster.run(5)
    cluster.settle()
    node = cluster.nodes[0]
    for _ in range(2):  # The second time, a regular acknowledgement is certainly not due.
        node.hub.on_postings_missed("b")
        node.outgoing["b"].clear()
        node.hub.upkeep(is_in_majority=True)
        assert payloads.ACKNOWLEDGEMENTS in [topic for _, topic, _ in node.outgoing["b"]]


def test_a_second_request_on_one_link_is_ignored() -> None:
    cluster = subscribed()
    cluster.run(2)
    cluster.nodes[0].hub.on_replay_request("b", payloads.ReplayRequest(payloads.NO_POSITION, 10**9))
    cluster.check()


def test_the_longest_part_fits_into_a_late_payload() -> None:
    part = payloads.PublicationPart(2**64 - 1, 1_000, 1_001, bytes(payloads.PART_BYTES))
    late = payloads.LATE_PUBLICATIONS.pack(payloads.LatePart(2**64 - 1, part))
    assert len(late) <= payloads.PAYLOAD_BYTES_MAX
