"""Puts changes of the blocks in force in one process, also for the clients that are connected.

A tool such as fail2ban blocks addresses all day. The recheck after a reload would be too costly for
that: it moves every tunnel and flow from the C code to Python, for good. So this module first finds
the few clients that a block may concern, and leaves all others where they are.

Spec: protocol/security.md, "Blocks".
"""

from collections.abc import Collection
from functools import partial
from typing import Final

import trio

from meshlb.hooks import Notification
from meshlb.net.native_clients import NativeClient
from meshlb.proxy.admission.access_policy import ClientCredentials
from meshlb.proxy.admission.client_register import ClientRegister, filter_in_batches
from meshlb.proxy.context.listener_context import ListenerContext
from meshlb.proxy.listeners.listener import StreamListener
from meshlb.proxy.listeners.listener_set import ListenerSet
from meshlb.proxy.routing.blocked_addresses import BlockedAddresses
from meshlb.tunnel.tunnel import Tunnel

PAUSE_S: Final = 1.0
PAUSE_S_PER_CLIENT: Final = 0.000_1
"""The pause between two searches for blocked clients. It grows with the work of a search, so that
a stream of blocks takes only a small part of the processor.
"""

PAUSE_S_PER_EARLIER_CLIENT: Final = 0.001
"""The same for a client of a process from before an upgrade, which has to ask about each one."""


class BlockReview:
    """Applies the blocks to the listeners of a data plane, and to their connected clients.

    Attributes:
        on_review: called before each search. After an upgrade, it has the node's earlier processes
            recheck their clients too.
    """

    def __init__(
        self, blocked: BlockedAddresses, listeners: ListenerSet, clients: ClientRegister
    ) -> None:
        self._blocked = blocked
        self._listeners = listeners
        self._clients = clients
        self._is_due = trio.Event()
        self.on_review: Notification[()] = Notification()

    def change(self, added: Collection[str], removed: Collection[str]) -> None:
        """Judge new clients and requests by other blocks at once, and connected clients soon."""
        self._blocked.change(added, removed)
        if added:
            self._is_due.set()
        for listener in self._listeners:
            listener.follow_blocks()

    async def run(self) -> None:
        """Disconnect the blocked clients after new blocks, until cancelled."""
        while True:
            await self._is_due.wait()
            self._is_due = trio.Event()
            try:
                await self._review()
            except Exception:
                self._is_due.set()  # The task is restarted, and then tries again.
                raise
            await trio.sleep(self._pause_s())

    def _pause_s(self) -> float:
        return PAUSE_S + sum(
            PAUSE_S_PER_CLIENT * listener.clients.total
            + PAUSE_S_PER_EARLIER_CLIENT * listener.context.gate.earlier_process_connections
            for listener in self._listeners
        )

    async def _review(self) -> None:
        self.on_review.notify()
        for listener in self._listeners:
            if isinstance(listener, StreamListener):
                await self._review_connections(listener)
            else:
                await listener.end_blocked_flows()

    async def _review_connections(self, listener: StreamListener) -> None:
        context = listener.context

        def may_be_blocked(peer: bytes) -> bool:
            return self._blocked.has(peer) or context.forwarding.is_trusted(peer)

        # The connections come first, and in one step: any of them may be about to become a tunnel.
        listener.recheck_access(listener.clients.busy_clients_from(may_be_blocked), ())
        tunnels = self._clients.tunnels.matching_unconverted(
            lambda params: params.listener is listener.clients
        )
        if suspects := await filter_in_batches(tunnels, partial(self._may_be_blocked, context)):
            listener.recheck_access((), suspects)

    def _may_be_blocked(self, context: ListenerContext, tunnel: Tunnel | NativeClient) -> bool:
        """Return False if the tunnel's client is certainly not blocked."""
        native = self._clients.tunnels.native
        # Each kind of `TunnelPlan` has its own form of a tunnel's origin.
        match tunnel.credentials if isinstance(tunnel, Tunnel) else native.origin_of(tunnel):
            case ClientCredentials() as credentials, int():
                peer, head = credentials.client, credentials.head
            case ClientCredentials(client=peer, head=head):
                pass
            case _, bytes(peer), _, bytes(head):
                pass
            case bytes(peer):
                head = b""
            case _:
                return True  # The tunnel has left the C code meanwhile.
        return context.gate.access_policy.refuses_address(peer, head)
