"""Feeds the key-value store's consensus with the members, their streams and their messages.

The consensus (`core.consensus`) decides on the keys of Redis clients. It gets one event for each
change. In a node that keeps no values, the events are dropped.

Spec: protocol/spec/values.md.
"""

from collections.abc import Callable
from typing import Final, get_args

from meshlb.cluster.membership.zones import MemberZones, UnknownZones
from meshlb.cluster.transport.link import Link
from meshlb.core.consensus.events import (
    Event,
    MembersChanged,
    PeerConnected,
    PeerLost,
    PeerMessages,
)
from meshlb.core.membership.membership import Membership
from meshlb.hooks import LateBound, Notification
from meshlb.model import MemberState
from meshlb.wire.values import ValuesMessage

VALUES_MESSAGES: Final[frozenset[type]] = frozenset(get_args(ValuesMessage))
"""The types of the messages that belong to the key-value store's consensus."""


class ValuePeers:
    """Turns changes of members and streams into events for the key-value store's consensus."""

    def __init__(self, membership: Membership) -> None:
        self._membership = membership
        self._on_event: Notification[Event] = Notification()
        self._last_view: MembersChanged | None = None
        self.zones: LateBound[MemberZones] = LateBound(stand_in=UnknownZones())

    def begin(self, emit: Callable[[Event], None]) -> None:
        """Call `emit` with each event from now on; call this before there is any stream."""
        self._on_event.subscribe(emit)
        self._last_view = None
        self.on_view_changed()

    @property
    def is_outdated(self) -> bool:
        """Whether this node has gained or lost the majority since its last `MembersChanged`."""
        last = self._last_view
        return last is not None and last.has_majority != self._membership.has_majority

    def on_stream_opened(self, link: Link) -> None:
        """Report a new stream."""
        self._on_event.notify(PeerConnected(link.name))

    def on_stream_closed(self, link: Link) -> None:
        """Report that a stream has closed."""
        self._on_event.notify(PeerLost(link.name))

    def on_messages(self, link: Link, messages: tuple[ValuesMessage, ...]) -> None:
        """Pass on the consensus messages from one frame of a peer."""
        self._on_event.notify(PeerMessages(link.name, messages))

    def on_view_changed(self) -> None:
        """Report the members again if this node's view of them has changed."""
        membership = self._membership
        live = [member for member in membership.members() if member.is_live]
        reported_zones = {member.name: self.zones.get().of(member.name) for member in live}
        zones = {name: zone for name, zone in reported_zones.items() if zone is not None}
        view = MembersChanged(
            live=frozenset(reported_zones),
            founder_count=membership.cluster_size,
            # The first voters may be chosen if there are none yet, but not by a witness.
            may_found=not (membership.voters or membership.me.is_witness)
            and membership.ownership.quorate,
            has_majority=membership.has_majority,
            # Pass no zones until every live member has reported its own.
            zones=zones if len(zones) == len(reported_zones) else {},
            witnesses=frozenset(member.name for member in live if member.is_witness),
            left=frozenset(
                member.name for member in membership.members() if member.state is MemberState.LEFT
            ),
        )
        if view != self._last_view:
            self._last_view = view
            self._on_event.notify(view)
