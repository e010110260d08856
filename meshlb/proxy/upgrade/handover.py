"""Moves idle clients and tunnels from the old process to the new one in a hot upgrade.

A connection is taken out of the reactor, sent, and released once the new process confirms it;
without that confirmation, it continues here. A client moves between two requests, with the bytes
that have arrived of the next one. A tunnel moves with the bytes read and not yet forwarded, so none
is lost or reordered. TLS connections stay, since their keys are in this process; see
`staying_connections`.

The old process calls `pause` and `send_connections`, and `resume` if the upgrade fails. The new
process calls `receive_connections`. They exchange these messages (`FdMessage`) over an `FdChannel`:

    old process   load, load …     a batch of connections; each after the last has been confirmed
    new process   taken, taken …   the confirmation of a batch
    old process   done

A batch has the connections' sockets, and for each connection a dict with the state that is needed
to continue it. The code that exchanges the messages must not depend on the content of a batch.

With workers, an old process may have channels to several new ones, and a new process from several
old ones. If a channel breaks, nothing is lost: the unconfirmed connections continue in the old
process, and move over another channel.
"""

import contextlib
import math
from collections import deque
from collections.abc import Iterable, Sequence
from dataclasses import field
from socket import SO_LINGER, SOL_SOCKET, socket
from typing import Any, Final

import structlog
import trio

from meshlb.config.schema import BackendSettings
from meshlb.core.protocols.proxy_protocol import AddressPair
from meshlb.errors import HandOverError
from meshlb.model import Address, BackendName, PoolName, SessionKey, UnixAddress
from meshlb.net.fd_passing import FdChannel, FdMessage
from meshlb.net.sockets.tcp import RESET_ON_CLOSE
from meshlb.proxy.admission.access_policy import ClientCredentials
from meshlb.proxy.data_plane.start_reload_drain import DataPlane
from meshlb.proxy.http1.connection import Http1Connection
from meshlb.records import dataclass
from meshlb.tunnel.tunnel import Tunnel, TunnelParams, TunnelState
from meshlb.upstream.backend import Backend

MOVES_PER_MESSAGE_MAX: Final = 100
"""The most connections in one message.

Each has up to two descriptors, and the kernel sends at most 253 at a time.
"""

MOVE_S_MAX: Final = 2.0
"""The longest wait for busy connections to become movable, if the old process can keep them.

No client is delayed by this wait.
"""

type PackedState = dict[str, Any]


def pause(plane: DataPlane) -> None:
    """Stop accepting clients and using the stick table, without waiting for anything.

    Requests and tunnels in progress continue, and so do connections that cannot move. A request
    that is only waiting for a backend is returned to its connection's input buffer, and moves with
    it.
    """
    for listener in plane.stream_listeners:
        # TLS connections cannot move, so they close after their next response instead.
        if listener.tls is not None:
            listener.clients.begin_upgrade()
    plane.pause_table()
    for any_listener in plane.listeners:
        any_listener.park()  # Connections that can move read no further request.
    for client in plane.clients.connections:
        if isinstance(client, Http1Connection):
            client.return_request_to_buffer()


def resume(plane: DataPlane) -> None:
    """Undo `pause`."""
    for listener in plane.listeners:
        listener.unpark()


@dataclass(slots=True)
class HandoverBatch:
    """The connections in one message.

    They stay out of the reactor until `HandoverBatch.on_confirmed` or `put_back` is called.
    """

    states: list[PackedState] = field(default_factory=list)
    sockets: list[socket] = field(default_factory=list)
    _moving: list[Http1Connection | Tunnel] = field(default_factory=list)

    def __bool__(self) -> bool:
        return bool(self._moving)

    def on_confirmed(self) -> None:
        """Release the connections, which the other process has taken."""
        for connection in self._moving:
            connection.abandon()

    def put_back(self) -> None:
        """Continue with the connections here, because the other process has taken none."""
        for connection in self._moving:
            connection.attach()

    def add_client(
        self, client: Http1Connection, listener: str, *, expects_proxy_header: bool
    ) -> None:
        """Add a client that is between two requests.

        `expects_proxy_header` is the listener's `proxy_protocol` setting, which the new process
        compares with its own.
        """
        client.detach()
        # Other releases read these keys, so they cannot be renamed.
        self.states.append(
            {
                "listener": listener,
                "client": client.client.decode(),
                "ends": _packed_address_pair(client.address_pair),  # From the PROXY header.
                "secure": client.secure,
                "begun": client.partial_request,
                "is_announced": expects_proxy_header,
            }
        )
        self.sockets.append(client.sock)
        self._moving.append(client)

    def add_tunnel(self, tunnel: Tunnel, pool: PoolName) -> None:
        """Add a tunnel, whatever its state."""
        tunnel.detach()
        params = tunnel.params
        credentials = (
            tunnel.credentials if isinstance(tunnel.credentials, ClientCredentials) else None
        )
        # These are the ends towards the client and towards the backend.
        both_ends = tunnel.downstream.handover_state(), tunnel.upstream.handover_state()
        self.states.append(
            {
                "listener": params.listener.name,
                "pool": pool,
                "backend": params.backend.name,
                "address": _packed_address(params.backend.address),
                "key": tunnel.key,  # The key of its sticky session, if any.
                "rule": params.rule_label,
                "ttl_s": params.ttl_s,  # The idle lifetime of that session.
                "renew_every_s": params.renew_every_s,
                "idle_s": params.idle_s,
                "is_websocket": params.is_websocket,
                "admission": None if credentials is None else credentials.pack(),
                # This is the tunnel's record for the access log.
                "tally": None if tunnel.tally is None else tunnel.tally.pack(),
                # 0.10.0 expects a fifth item, the socket's slot in a BPF sockmap.
                "tunnel": [
                    [end.backlog, end.at_eof, end.fin_forwarded, end.silent_s, None]
                    for end in both_ends
                ],
            }
        )
        self.sockets += [end.sock for end in both_ends]
        self._moving.append(tunnel)


def next_batch(plane: DataPlane, size: int = MOVES_PER_MESSAGE_MAX) -> HandoverBatch:
    """Take up to `size` connections that can move now out of the reactor."""
    batch = HandoverBatch()
    for listener in plane.stream_listeners:
        for client in listener.clients:
            if len(batch.states) == size:
                return batch
            if isinstance(client, Http1Connection) and client.may_move:
                expects_proxy_header = listener.settings.proxy_protocol
                batch.add_client(client, listener.name, expects_proxy_header=expects_proxy_header)
    for tunnel in plane.tunnels:
        if len(batch.states) == size:
            break
        if tunnel.may_hand_over:
            batch.add_tunnel(tunnel, tunnel.params.backend.pool)
    return batch


def _may_move_later(plane: DataPlane) -> bool:
    """Return whether a remaining connection could move once it is idle; those with TLS cannot."""
    return any(tunnel.is_plain for tunnel in plane.tunnels) or any(
        # A client with a `login_backend` has authenticated its backend connection (NTLM).
        isinstance(client, Http1Connection) and client.is_plain and not client.login_backend
        for client in plane.clients.connections
    )


def is_empty(plane: DataPlane) -> bool:
    """Return whether no client or tunnel is left."""
    return not count_connections(plane)


def count_connections(plane: DataPlane) -> int:
    """Return how many clients and tunnels are left."""
    return len(plane.tunnels) + sum(len(listener.clients) for listener in plane.stream_listeners)


def adopt_batch(plane: DataPlane, states: Sequence[PackedState], sockets: Sequence[socket]) -> None:
    """Continue with connections from another process, which has given up all of them."""
    remaining_sockets = iter(sockets)
    for state in states:
        if "tunnel" in state:
            # A tunnel has two sockets: the client's, and then the backend's.
            _adopt_tunnel(plane, state, next(remaining_sockets), next(remaining_sockets))
        else:
            _adopt_client(plane, state, next(remaining_sockets))


def _adopt_client(plane: DataPlane, state: PackedState, sock: socket) -> None:
    for listener in plane.stream_listeners:
        if listener.name == state["listener"] and listener.settings.speaks_http:
            address_pair = _unpacked_address_pair(state["ends"], secure=state["secure"])
            expects_proxy_header = listener.settings.proxy_protocol
            # Drop the client if `proxy_protocol` has changed since it connected.
            if state["is_announced"] != expects_proxy_header:
                break
            listener.protocol_choice.adopt(sock, state["client"], address_pair, state["begun"])
            return
    sock.close()  # Its listener has been removed from the configuration, or has other access rules.


def _adopt_tunnel(
    plane: DataPlane, state: PackedState, downstream: socket, upstream: socket
) -> None:
    # In reverse, a current listener wins over a removed one of the same name. If the tunnel's
    # listener is gone, any other one stands in for it.
    by_name = {listener.name: listener for listener in reversed(plane.stream_listeners)}
    listener = by_name.get(state["listener"]) or next(iter(by_name.values()), None)
    # 0.10.0 may have inherited sockets in a BPF sockmap, which lose bytes when they leave that.
    is_in_sockmap = any(packed[4] for packed in state["tunnel"])
    if is_in_sockmap:
        log.warning("tunnel reset: it arrived without the kernel relay that it was in")
    if listener is None or is_in_sockmap:
        for sock in (downstream, upstream):  # A FIN would make the stream look complete.
            with sock, contextlib.suppress(OSError):
                sock.setsockopt(SOL_SOCKET, SO_LINGER, RESET_ON_CLOSE)
        return

    downstream_state, upstream_state = (
        TunnelState(sock, *packed[:4])
        for sock, packed in zip((downstream, upstream), state["tunnel"], strict=True)
    )
    key = None if state["key"] is None else SessionKey(state["key"])
    params = TunnelParams(
        _backend_of_tunnel(plane, state),
        ttl_s=state["ttl_s"],
        renew_every_s=state["renew_every_s"],
        idle_s=state["idle_s"],
        is_websocket=state["is_websocket"],
        listener=listener.clients,
        rule_label=state["rule"],
    )
    packed_credentials = state["admission"]
    # If the tunnel's listener was removed, its stand-in's access rules must not apply to it.
    credentials = None
    if packed_credentials and listener.name == state["listener"]:
        credentials = ClientCredentials.unpack(packed_credentials)
    # This is the tunnel's record for the access log.
    tally = None if credentials is None else state["tally"]
    listener.context.adopt_tunnel(params, key, downstream_state, upstream_state, credentials, tally)


def _backend_of_tunnel(plane: DataPlane, state: PackedState) -> Backend:
    """Return the backend of a tunnel that has arrived.

    If the configuration no longer has it at that address, return a new `Backend` that is already
    retired (removed), and has counters of its own.
    """
    pool = plane.pools.get(state["pool"])
    configured = None if pool is None else pool.backends.get(state["backend"])
    host, port, *path = state["address"]
    address = UnixAddress(host, port, *path) if path else Address(host, port)
    if configured is not None and str(configured.address) == str(address):
        return configured
    retired = Backend(
        BackendSettings.model_validate(
            {"name": BackendName(state["backend"]), "address": str(address)}
        )
    )
    retired.pool = state["pool"]
    retired.retire()
    return retired


def _packed_address(address: Address) -> list[str | int]:
    path = [address.path] if isinstance(address, UnixAddress) else []
    return [address.host, address.port, *path]


def _packed_address_pair(address_pair: AddressPair | None) -> list[list[Any]] | None:
    if address_pair is None:
        return None
    return [
        [address.host, address.port] for address in (address_pair.source, address_pair.destination)
    ]


def _unpacked_address_pair(
    packed: Sequence[Sequence[Any]] | None, *, secure: bool
) -> AddressPair | None:
    if packed is None:
        return None
    source, destination = (Address(*address) for address in packed)
    return AddressPair(source, destination, secure)


CONFIRM_S_MAX: Final = 20.0
"""How long the new process may take to confirm a batch before its connections continue here."""

POLL_S: Final = 0.02
"""How often the old process checks for connections that can move."""

log = structlog.get_logger()


async def send_connections(
    plane: DataPlane, channels: Iterable[FdChannel], *, timeout_s: float
) -> None:
    """Hand over every connection of `plane`, which is paused, as soon as it can move.

    Args:
        plane: the data plane, which goes on serving the connections that cannot move.
        channels: lead to the new processes, which get batches round-robin; closed at the end.
        timeout_s: how long to wait for requests in progress to end.

    Raises:
        HandOverError: no channel is left; connections that have not moved are still here.
    """
    sender = _BatchSender(plane, channels)
    deadline = trio.current_time() + min(timeout_s, MOVE_S_MAX)
    try:
        while True:
            while batch := next_batch(plane, sender.batch_size):
                await sender.send(batch)
            if not _may_move_later(plane) or trio.current_time() >= deadline:
                break
            await trio.sleep(POLL_S)
        await sender.finish()
    finally:
        sender.close()
        log.info("connections handed over", moved=sender.moved, left=count_connections(plane))


class _BatchSender:
    """Sends batches of connections from the old process, round-robin over its channels."""

    def __init__(self, plane: DataPlane, channels: Iterable[FdChannel]) -> None:
        self._plane = plane
        self._channels = deque(channels)
        per_channel = math.ceil(count_connections(plane) / max(len(self._channels), 1))
        self.batch_size = min(max(per_channel, 1), MOVES_PER_MESSAGE_MAX)
        """The number of connections in a message, low enough that every new process gets some."""
        self.moved = 0

    async def send(self, batch: HandoverBatch) -> None:
        """Send `batch` over the next channel. If that fails, its connections continue here."""
        channel = self._channels[0]
        try:
            with trio.fail_after(CONFIRM_S_MAX):
                await channel.send(FdMessage("load", batch.states, batch.sockets))
                await channel.expect("taken")
        except (HandOverError, trio.TooSlowError) as error:
            batch.put_back()
            self._drop_channel(channel, error)
            return
        except BaseException:
            batch.put_back()
            raise
        batch.on_confirmed()
        self.moved += len(batch.states)
        self._channels.rotate(-1)

    async def finish(self) -> None:
        for channel in self._channels:
            with contextlib.suppress(HandOverError):  # All of its batches have been confirmed.
                await channel.send(FdMessage("done"))

    def _drop_channel(self, channel: FdChannel, error: Exception) -> None:
        """Give up a channel that has failed; raise `HandOverError` if it was the last one."""
        reason = str(error) or "it took too long"
        log.warning("lost contact with a process that was taking over connections", reason=reason)
        channel.close()
        self._channels.remove(channel)
        if not self._channels:
            raise HandOverError(
                f"no process is left to take over the connections: {reason}"
            ) from error

    def close(self) -> None:
        for channel in self._channels:
            channel.close()


async def receive_connections(plane: DataPlane, channel: FdChannel) -> None:
    """Continue in `plane` with all connections that arrive. Close the channel at the end."""
    try:
        while (message := await channel.receive()).what != "done":
            if message.what == "load":
                adopt_batch(plane, message.payload, message.sockets)
                await channel.send(FdMessage("taken"))
            else:
                message.close()  # 0.10.0 begins with `keep`, which has its sockmaps.
    except HandOverError as error:
        log.warning("a process ended while handing over its connections", reason=str(error))
    finally:
        channel.close()
