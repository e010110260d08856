"""Connects the hub of publish and subscribe to the mesh; only nodes with a Redis port import it."""

from collections.abc import Callable, Collection, Set
from functools import partial
from typing import Any, Final

import trio

from meshlb.cluster.membership.ended_members import CLOSED_BY_PEER, LAST_PACKETS_S
from meshlb.cluster.mesh import Mesh
from meshlb.cluster.transport.link import Link
from meshlb.model import MemberState, NodeName
from meshlb.net import alarms
from meshlb.net.reactor import Reactor
from meshlb.redis.pubsub import payloads
from meshlb.redis.pubsub.hub import UPKEEP_EVERY_S, Hub
from meshlb.redis.pubsub.receiver import LinkEnd, PeerState
from meshlb.wire.topics import Topic

SILENCE_S_MAX: Final = 0.15
"""The longest silence before a reset after which a link still counts as having worked to the end.

A reset discards what the peer's machine has not delivered. The limit lies between TCP's usual delay
of an ACK, 40 ms, and its first retransmission, after 200 ms.
"""

HANDLERS: Final[dict[Topic[Any], Callable[[Hub, NodeName, Any], None]]] = {
    payloads.PUBLICATIONS: Hub.on_publication,
    payloads.LATE_PUBLICATIONS: Hub.on_late_publication,
    payloads.REPLAY_REQUESTS: Hub.on_replay_request,
    payloads.REPLAY_STARTS: Hub.on_replay_start,
    payloads.LAST_PUBLICATIONS: Hub.on_last_publication,
    payloads.SKIPPED_EVENTS: Hub.on_skipped_events,
    payloads.ACKNOWLEDGEMENTS: Hub.on_acknowledged,
    payloads.SUBSCRIPTIONS: Hub.on_subscriber_counts,
}


def hub_on(mesh: Mesh, reactor: Reactor) -> Hub:
    """Return a hub that exchanges messages over `mesh`, which must not have any links yet."""
    links = mesh.best_effort
    hub = Hub(
        links,
        has_cluster=mesh.keys is not None,
        round_trip=partial(_round_trip, mesh),
        given_up_after_s=mesh.membership.timings.suspicion_s,
    )
    for topic, handler in HANDLERS.items():
        mesh.broadcasts.handle(topic, partial(handler, hub))
    links.batch(payloads.PUBLICATIONS, reactor.call_after_batch)
    links.batch(payloads.LATE_PUBLICATIONS, reactor.call_after_batch)
    open_links: dict[NodeName, Link] = {}

    def on_opened(link: Link) -> None:
        open_links[link.name] = link
        hub.on_link_opened(link.name)

    def on_closed(peer: NodeName) -> None:
        if (link := open_links.pop(peer, None)) is None:
            hub.on_link_closed(peer)
        else:
            hub.on_link_closed(peer, _end_of(link, mesh), age_s=link.last_packet_age_s)

    links.watch(opened=hub.on_postings_missed, closed=on_closed)
    links.watch_links(opened=on_opened, has_space=hub.on_link_space)
    return hub


def _end_of(link: Link, mesh: Mesh) -> LinkEnd:
    """Return how `link` has ended, which it has just done."""
    member = next((member for member in mesh.members() if member.name == link.name), None)
    if member is None:
        return LinkEnd.LOST
    is_same_process = member.boot_id == link.peer.boot_id
    if is_same_process and member.state is MemberState.LEFT:
        return LinkEnd.PEER_LEFT
    if link.close_reason not in CLOSED_BY_PEER:
        return LinkEnd.LOST
    if link.silence_before_reset_s > SILENCE_S_MAX:
        return LinkEnd.RESET_IN_SILENCE

    # If the peer was suspected or has restarted, its machine's close has been held up on the way.
    # But a node that was busy reads that news together with the close.
    is_alive = is_same_process and member.state is MemberState.ALIVE
    is_news = member.is_live and trio.current_time() - member.since < LAST_PACKETS_S
    return LinkEnd.CLOSED_BY_PEER if is_alive or is_news else LinkEnd.LOST


async def _round_trip(mesh: Mesh, peers: Set[NodeName]) -> Collection[NodeName]:
    """Carry out a `RoundTrip`; members without a Redis port never answer it."""
    receipt = await mesh.broadcasts.broadcast(
        payloads.SUBSCRIPTIONS, payloads.NO_COUNTS, may_skip=peers.isdisjoint
    )
    return receipt.acknowledged


def _peer_states(mesh: Mesh) -> dict[NodeName, PeerState]:
    """Return the states of all members that are not just silent."""
    states = dict.fromkeys(mesh.refusing_members, PeerState.SEEMS_ENDED)
    for member in mesh.members():
        if member.state is MemberState.ALIVE:
            states[member.name] = PeerState.ALIVE
        elif member.state is MemberState.LEFT:
            is_forgotten = member.reporter != member.name
            states[member.name] = PeerState.SEEMS_ENDED if is_forgotten else PeerState.LEFT
    return states


async def run_upkeep(hub: Hub, mesh: Mesh) -> None:
    """Do the hub's periodic work until cancelled."""

    def upkeep() -> float:
        hub.upkeep(
            is_in_majority=mesh.is_quorate,
            member_count=mesh.member_count,
            states=_peer_states(mesh),
            survivors=mesh.take_surviving_members(),
        )
        return UPKEEP_EVERY_S

    await alarms.repeat(upkeep)
