"""Connects the hub of publish and subscribe to the mesh; only nodes with a Redis port import it."""

from collections.abc import Callable
from functools import partial
from typing import Any, Final

from meshlb.cluster.mesh import Mesh
from meshlb.model import NodeName
from meshlb.net import alarms
from meshlb.net.reactor import Reactor
from meshlb.redis.pubsub import payloads
from meshlb.redis.pubsub.hub import UPKEEP_EVERY_S, Hub
from meshlb.wire.topics import Topic
from meshlb.wire.versions import Feature

HANDLERS: Final[dict[Topic[Any], Callable[[Hub, NodeName, Any], None]]] = {
    payloads.PUBLICATIONS: Hub.on_publication,
    payloads.LATE_PUBLICATIONS: Hub.on_late_publication,
    payloads.REPLAY_REQUESTS: Hub.on_replay_request,
    payloads.REPLAY_STARTS: Hub.on_replay_start,
    payloads.ACKNOWLEDGEMENTS: Hub.on_acknowledged,
    payloads.SUBSCRIPTIONS: Hub.on_subscriber_counts,
}


def hub_on(mesh: Mesh, reactor: Reactor) -> Hub:
    """Return a hub that exchanges messages over `mesh`, which must not have any links yet."""
    links = mesh.best_effort
    hub = Hub(links, has_cluster=mesh.keys is not None)
    for topic, handler in HANDLERS.items():
        mesh.broadcasts.handle(topic, partial(handler, hub))
    links.batch(payloads.PUBLICATIONS, reactor.call_after_batch)
    links.batch(payloads.LATE_PUBLICATIONS, reactor.call_after_batch)
    links.watch(opened=hub.on_postings_missed, closed=hub.on_link_closed)
    links.watch_links(
        opened=lambda link: hub.on_link_opened(
            link.name,
            has_replay=link.dialect.has(Feature.REPLAY),
            has_lost_channels=link.dialect.has(Feature.LOST_CHANNELS),
        ),
        has_space=hub.on_link_space,
    )
    return hub


async def run_upkeep(hub: Hub, mesh: Mesh) -> None:
    """Do the hub's periodic work until cancelled."""

    def upkeep() -> float:
        hub.upkeep(is_in_majority=mesh.is_quorate, member_count=mesh.member_count)
        return UPKEEP_EVERY_S

    await alarms.repeat(upkeep)
