"""Moves idle clients and tunnels from the old process to the new one in an upgrade.

A connection is taken out of the reactor, sent, and released once the new process confirms it;
without that confirmation, it continues here. A client moves between two requests, with the bytes
received of the next one. A tunnel moves with the bytes read and not yet forwarded, so none is lost
or reordered. TLS connections stay, since their keys are in this process; see `staying_connections`.

The old process (giver) and the new one (taker) exchange these messages over an `FdChannel`:

    giver   keep              the sockmaps that tunnels of releases up to 0.5.0 are in
            load, load …      some connections; each once the one before has been taken
    taker   taken, taken …
    giver   done

Each giver may have channels to several takers, and each taker from several givers. If a channel
breaks, nothing is lost: the unconfirmed connections continue in the giver, and move over another
channel. The code that exchanges these messages must not depend on the content of a load.

The giver calls `pause` and `send_connections`, and `resume` if the upgrade fails. The taker calls
`receive_connections`. Each message is an `FdMessage`. A *load* is a batch of connections: their
sockets, and for each connection a dict with the state that is needed to continue it.
"""

import contextlib
import math
from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import field
from itertools import islice
from socket import SO_LINGER, SOL_SOCKET, socket
from typing import Any, Final, TypeAlias

import structlog
import trio

from meshlb.config.schema import BackendSettings
from meshlb.core.protocols.http.websocket import CloseCode
from meshlb.core.protocols.proxy_protocol import AddressPair
from meshlb.errors import HandOverError
from meshlb.model import Address, BackendName, PoolName, SessionKey, UnixAddress
from meshlb.net.fd_passing import FdChannel, FdMessage
from meshlb.net.sockets.tcp import RESET_ON_CLOSE
from meshlb.proxy.admission.access_policy import ClientCredentials
from meshlb.proxy.data_plane.start_reload_drain import DataPlane
from meshlb.proxy.http1.connection import Http1Connection
from meshlb.records import dataclass
from meshlb.tunnel.inherited_sockmaps import Sockmap, name_to_send, original_name
from meshlb.tunnel.tunnel import SockmapSlot, Tunnel, TunnelParams, TunnelState
from meshlb.tunnel.websocket_closing import WebSocketClosing
from meshlb.upstream.backend import Backend

MOVES_PER_MESSAGE_MAX: Final = 100
"""The most connections in one message.

Each has up to two descriptors, and the kernel sends at most 253 at a time.
"""

MOVE_S_MAX: Final = 2.0
"""The longest wait for busy connections to become movable, if the old process could also keep them.
No client is delayed by this wait.
"""

PackedState: TypeAlias = dict[str, Any]


def pause(plane: DataPlane) -> None:
    """Accept no clients, and stop using the stick table; nothing is waited for.

    Requests and tunnels in progress continue, and so do connections that cannot move. Requests that
    only wait for a backend go back to their connections, and move with these.
    """
    for listener in plane.stream_listeners:
        if listener.tls is not None:
            listener.clients.announce_upgrade()
    plane.pause_table()
    for each in plane.listeners:
        each.park()
    for client in plane.clients.connections:
        if isinstance(client, Http1Connection):
            client.give_back_request()


def _packed_sockmaps(sockmaps: Mapping[str, Sockmap]) -> FdMessage:
    """Return the message `keep`; `is_shared` stops releases up to 0.5.0 from redirecting."""
    payload = [
        {
            "name": name_to_send(name),
            "pairs_max": each.pairs_max,
            "is_shared": True,
            "files": len(each.files),
        }
        for name, each in sockmaps.items()
    ]
    return FdMessage(
        "keep", payload, [], [file for each in sockmaps.values() for file in each.files]
    )


def _packed_slot(slot: SockmapSlot | None) -> SockmapSlot | None:
    return slot and slot._replace(sockmap=name_to_send(slot.sockmap))


def _adopt_sockmaps(plane: DataPlane, message: FdMessage) -> list[Sockmap]:
    """Return the sockmaps of the message `keep`; hold them until their tunnels have arrived."""
    left = iter(message.files)
    adopted = []
    try:
        for state in message.payload:
            sockmap = Sockmap(state["pairs_max"], list(islice(left, state["files"])))
            # Several workers may each send the same one.
            adopted.append(plane.tunnels.sockmaps.setdefault(original_name(state["name"]), sockmap))
    except OSError as error:
        for file in left:
            file.close()
        raise HandOverError(f"cannot take over a sockmap: {error.strerror}") from error
    return adopted


def resume(plane: DataPlane) -> None:
    """Undo `pause`."""
    for listener in plane.listeners:
        listener.unpark()


@dataclass(slots=True)
class HandoverLoad:
    """The connections in one message. They stay out of the reactor until `left` or `put_back`."""

    states: list[PackedState] = field(default_factory=list)
    sockets: list[socket] = field(default_factory=list)
    _moving: list[Http1Connection | Tunnel] = field(default_factory=list)

    def __bool__(self) -> bool:
        return bool(self._moving)

    def left(self) -> None:
        """Release the connections, which the other process has taken."""
        for moving in self._moving:
            moving.abandon()

    def put_back(self) -> None:
        """Continue with the connections here, because the other process has taken none."""
        for moving in self._moving:
            moving.attach()

    def add_client(
        self, client: Http1Connection, listener: str, *, expects_proxy_header: bool
    ) -> None:
        """Add a client that is between two requests; for the flag, see `ClientCredentials`."""
        client.detach()
        self.states.append(
            {
                "listener": listener,
                "client": client.client.decode(),
                "ends": _packed(client.address_pair),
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
        ends = tunnel.downstream.state_to_move(), tunnel.upstream.state_to_move()
        self.states.append(
            {
                "listener": params.host.name,
                "pool": pool,
                "backend": params.backend.name,
                "address": _packed_address(params.backend.address),
                "key": tunnel.key,
                "rule": params.rule,
                "ttl_s": params.ttl_s,
                "renew_every_s": params.renew_every_s,
                "idle_s": params.idle_s,
                "is_websocket": params.is_websocket,
                "admission": None if credentials is None else credentials.pack(),
                "tally": None if tunnel.tally is None else tunnel.tally.pack(),
                "tunnel": [
                    [end.backlog, end.ended, end.shut, end.silent_s, _packed_slot(end.slot)]
                    for end in ends
                ],
            }
        )
        self.sockets += [end.sock for end in ends]
        self._moving.append(tunnel)


def next_load(plane: DataPlane, size: int = MOVES_PER_MESSAGE_MAX) -> HandoverLoad:
    """Take up to `size` connections that can move now out of the reactor."""
    load = HandoverLoad()
    for listener in plane.stream_listeners:
        for client in listener.clients:
            if len(load.states) == size:
                return load
            if isinstance(client, Http1Connection) and client.may_move:
                expects_proxy_header = listener.settings.proxy_protocol
                load.add_client(client, listener.name, expects_proxy_header=expects_proxy_header)
    for tunnel in plane.tunnels:
        if len(load.states) == size:
            break
        if tunnel.may_move:
            load.add_tunnel(tunnel, tunnel.params.backend.pool)
    return load


def close_unmovable(plane: DataPlane) -> None:
    """Disconnect idle clients that cannot move. They reconnect to the other process."""
    for client in plane.clients.connections:
        if (
            isinstance(client, Http1Connection)
            and client.is_between_requests
            and not client.may_move
        ):
            client.close()


def _may_move_later(plane: DataPlane) -> bool:
    """Return whether any remaining connection could move once it is idle."""
    return any(tunnel.is_plain for tunnel in plane.tunnels) or any(
        isinstance(client, Http1Connection) and client.is_plain and not client.login_backend
        for client in plane.clients.connections
    )


def is_empty(plane: DataPlane) -> bool:
    """Return whether no client or tunnel is left."""
    return not count(plane)


def count(plane: DataPlane) -> int:
    """Return how many clients and tunnels are left."""
    return len(plane.tunnels) + sum(len(listener.clients) for listener in plane.stream_listeners)


def unpack(plane: DataPlane, states: Sequence[PackedState], sockets: Sequence[socket]) -> None:
    """Continue with connections from another process, which has given up all of them."""
    left = iter(sockets)
    for state in states:
        if "tunnel" in state:
            _adopt_tunnel(plane, state, next(left), next(left))
        else:
            _adopt_client(plane, state, next(left))


def _adopt_client(plane: DataPlane, state: PackedState, sock: socket) -> None:
    for listener in plane.stream_listeners:
        if listener.name == state["listener"] and listener.settings.speaks_http:
            address_pair = _unpacked(state["ends"], secure=state["secure"])
            expected = listener.settings.proxy_protocol
            # Drop the client if `proxy_protocol` has changed since it connected.
            # Releases up to 0.2.0.dev0 do not send `is_announced`.
            if state.get("is_announced", expected) != expected:
                break
            listener.protocol_choice.adopt(sock, state["client"], address_pair, state["begun"])
            return
    sock.close()  # Its listener has been removed from the configuration, or has other access rules.


def _adopt_tunnel(
    plane: DataPlane, state: PackedState, downstream: socket, upstream: socket
) -> None:
    by_name = {listener.name: listener for listener in reversed(plane.stream_listeners)}
    listener = by_name.get(state["listener"]) or next(iter(by_name.values()), None)
    down, up = map(_carried, (downstream, upstream), state["tunnel"])
    # Releases up to 0.5.0 may omit a sockmap that they got twice; its sockets would lose bytes.
    slot = down.slot or up.slot
    if lacks_sockmap := slot and slot.sockmap not in plane.tunnels.sockmaps:
        log.warning("tunnel reset: it arrived without the kernel relay that it was in")
    if listener is None or lacks_sockmap:
        for sock in (downstream, upstream):  # A FIN would make the stream look complete.
            with sock, contextlib.suppress(OSError):
                sock.setsockopt(SOL_SOCKET, SO_LINGER, RESET_ON_CLOSE)
        return
    params = TunnelParams(
        _backend(plane, state),
        ttl_s=state["ttl_s"],
        renew_every_s=state["renew_every_s"],
        idle_s=state["idle_s"],
        is_websocket=state["is_websocket"],
        host=listener.clients,
        rule=state.get("rule", ""),  # Releases up to 0.5.1 do not record it.
    )
    key = None if state["key"] is None else SessionKey(state["key"])
    shown = state.get("admission")  # Releases up to 0.2.0.dev0 do not record it.
    # If the tunnel's listener was removed, its stand-in's access rules must not apply to it.
    credentials = (
        ClientCredentials.unpack(shown) if shown and listener.name == state["listener"] else None
    )
    tally = None if credentials is None else state.get("tally")  # Releases up to 0.3.2 have none.
    listener.context.adopt_tunnel(params, key, down, up, credentials, tally)


def _backend(plane: DataPlane, state: PackedState) -> Backend:
    """Return the configured backend, or a retired one with its own counters if there is none."""
    pool = plane.pools.get(state["pool"])
    known = None if pool is None else pool.backends.get(state["backend"])
    host, port, *path = state["address"]
    address = UnixAddress(host, port, *path) if path else Address(host, port)
    if known is not None and str(known.address) == str(address):
        return known
    retired = Backend(
        BackendSettings.model_validate(
            {"name": BackendName(state["backend"]), "address": str(address)}
        )
    )
    retired.pool = state["pool"]
    retired.retire()
    return retired


def _carried(sock: socket, packed: Sequence[Any]) -> TunnelState:
    """Return one end of a tunnel from the list that `HandoverLoad.add_tunnel` has packed."""
    backlog, ended, shut, silent_s, slot = packed
    return TunnelState(
        sock,
        backlog,
        ended,
        shut,
        silent_s,
        None if slot is None else SockmapSlot(original_name(slot[0]), *slot[1:]),
    )


def _packed_address(address: Address) -> list[str | int]:
    path = [address.path] if isinstance(address, UnixAddress) else []
    return [address.host, address.port, *path]


def _packed(address_pair: AddressPair | None) -> list[list[Any]] | None:
    if address_pair is None:
        return None
    return [[place.host, place.port] for place in (address_pair.source, address_pair.destination)]


def _unpacked(packed: Sequence[Sequence[Any]] | None, *, secure: bool) -> AddressPair | None:
    if packed is None:
        return None
    source, destination = (Address(*place) for place in packed)
    return AddressPair(source, destination, secure)


TAKE_S_MAX: Final = 20.0
"""How long the new process may take to confirm a load before its connections continue here."""

SWEEP_S: Final = 0.02
"""How often the giver looks for connections that can move."""

log = structlog.get_logger()


async def send_connections(
    plane: DataPlane, channels: Iterable[FdChannel], *, timeout_s: float, lingers: bool = False
) -> None:
    """Hand over every connection of `plane`, which is paused, as soon as it can move.

    Args:
        plane: clients that are left in it at the end may be closed with it.
        channels: lead to the takers, which get one load each in turn; closed at the end.
        timeout_s: how long to wait for exchanges to end.
        lingers: this process goes on serving the rest; otherwise WebSockets get a Close frame.

    Raises:
        HandOverError: no channel is left; connections that have not moved are still here.
    """
    giver = _Giver(plane, channels)
    goodbye = WebSocketClosing(CloseCode.SERVICE_RESTART)
    deadline = trio.current_time() + (min(timeout_s, MOVE_S_MAX) if lingers else timeout_s)
    try:
        await giver.prepare()
        while True:
            while load := next_load(plane, giver.load_size):
                await giver.send(load)
            if not lingers:
                close_unmovable(plane)
                goodbye.say([tunnel for tunnel in plane.tunnels if not tunnel.is_plain])
            elif not _may_move_later(plane):
                break
            if is_empty(plane) or trio.current_time() >= deadline:
                break
            await trio.sleep(SWEEP_S)
        await giver.finish()
    finally:
        giver.close()
        log.info("connections handed over", moved=giver.moved, left=count(plane))


class _Giver:
    def __init__(self, plane: DataPlane, channels: Iterable[FdChannel]) -> None:
        self._plane = plane
        self._channels = deque(channels)
        share = math.ceil(count(plane) / max(len(self._channels), 1))
        self.load_size = min(max(share, 1), MOVES_PER_MESSAGE_MAX)
        """The connections per message, few enough that every taker gets some."""
        self.moved = 0

    async def prepare(self) -> None:
        sockmaps = dict(self._plane.tunnels.sockmaps)  # Their last tunnels may end meanwhile.
        for channel in list(self._channels):
            try:
                await channel.send(_packed_sockmaps(sockmaps))
            except HandOverError as error:
                self._drop(channel, error)

    async def send(self, load: HandoverLoad) -> None:
        """Send `load` over the channel whose turn it is. Put it back if the channel fails."""
        channel = self._channels[0]
        try:
            with trio.fail_after(TAKE_S_MAX):
                await channel.send(FdMessage("load", load.states, load.sockets))
                await channel.expect("taken")
        except (HandOverError, trio.TooSlowError) as error:
            load.put_back()
            self._drop(channel, error)
            return
        except BaseException:
            load.put_back()
            raise
        load.left()
        self.moved += len(load.states)
        self._channels.rotate(-1)

    async def finish(self) -> None:
        for channel in self._channels:
            with contextlib.suppress(HandOverError):  # The taker has everything that it was given.
                await channel.send(FdMessage("done"))

    def _drop(self, channel: FdChannel, error: Exception) -> None:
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
    sockmaps: list[Sockmap] = []
    try:
        while (message := await channel.receive()).what != "done":
            if message.what == "keep":
                sockmaps += _adopt_sockmaps(plane, message)
            elif message.what == "load":
                unpack(plane, message.payload, message.sockets)
                await channel.send(FdMessage("taken"))
    except HandOverError as error:
        log.warning("a process ended while handing over its connections", reason=str(error))
    finally:
        channel.close()
