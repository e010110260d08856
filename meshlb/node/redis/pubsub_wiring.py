"""Connects the hub of publish and subscribe to the mesh; only nodes with a Redis port import it."""

from collections.abc import Callable, Collection, Set
from functools import partial
from typing import Any, Final

from meshlb.cluster.membership.ended_members import CLOSED_BY_PEER
from meshlb.cluster.mesh import Mesh
from meshlb.cluster.transport.link import Link
from meshlb.model import MemberState, NodeName
from meshlb.net import alarms
from meshlb.net.reactor import Reactor
from meshlb.redis.pubsub import payloads
from meshlb.redis.pubsub.hub import UPKEEP_EVERY_S, Hub
from meshlb.redis.pubsub.receiver import LinkEnd
from meshlb.wire.topics import Topic
from meshlb.wire.versions import Feature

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
    hub = Hub(links, has_cluster=mesh.keys is not None, round_trip=partial(_round_trip, mesh))
    for topic, handler in HANDLERS.items():
        mesh.broadcasts.handle(topic, partial(handler, hub))
    links.batch(payloads.PUBLICATIONS, reactor.call_after_batch)
    links.batch(payloads.LATE_PUBLICATIONS, reactor.call_after_batch)
    open_links: dict[NodeName, Link] = {}

    def on_opened(link: Link) -> None:
        open_links[link.name] = link
        hub.on_link_opened(
            link.name,
            has_replay=link.dialect.has(Feature.REPLAY),
            has_lost_channels=link.dialect.has(Feature.LOST_CHANNELS),
        )

    def on_closed(peer: NodeName) -> None:
        link = open_links.pop(peer, None)
        hub.on_link_closed(peer, LinkEnd.LOST if link is None else _end_of(link, mesh))

    links.watch(opened=hub.on_postings_missed, closed=on_closed)
    links.watch_links(opened=on_opened, has_space=hub.on_link_space)
    return hub


def _end_of(link: Link, mesh: Mesh) -> LinkEnd:
    """Return how `link` has ended, which it has just done."""
    states = [member.state for member in mesh.members() if member.boot_id == link.peer.boot_id]
    if MemberState.LEFT in states:
        return LinkEnd.PEER_LEFT
    # If the peer was suspected or has restarted, its machine's reset has been held up on the way.
    if MemberState.ALIVE in states and link.close_reason in CLOSED_BY_PEER:
        return LinkEnd.CLOSED_BY_PEER
    return LinkEnd.LOST


async def _round_trip(mesh: Mesh, peers: Set[NodeName]) -> Collection[NodeName]:
    """Carry out a `RoundTrip`; members without a Redis port never answer it."""
    receipt = await mesh.broadcasts.broadcast(
        payloads.SUBSCRIPTIONS, payloads.NO_COUNTS, may_skip=peers.isdisjoint
    )
    return receipt.acknowledged


def _ended_members(mesh: Mesh) -> list[NodeName]:
    """Return the members that have left, were forgotten, or whose process has exited."""
    left = [member.name for member in mesh.members() if member.state is MemberState.LEFT]
    return [*left, *mesh.refusing_members]


async def run_upkeep(hub: Hub, mesh: Mesh) -> None:
    """Do the hub's periodic work until cancelled."""

    def upkeep() -> float:
        hub.upkeep(
            is_in_majority=mesh.is_quorate,
            member_count=mesh.member_count,
            ended=_ended_members(mesh),
        )
        return UPKEEP_EVERY_S

    await alarms.repeat(upkeep)
