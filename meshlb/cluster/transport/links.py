"""All TCP connections of a node to other members: accepted or dialled, at most one to each.

A link (or stream) is a TCP connection whose handshake has authenticated the peer. Both `_dial` and
`_serve_accepted` run that handshake in `_handshake`, and then stay in `_run_link` until the link
ends.

* `Links` owns the listening side, dialling, the limits on unfinished handshakes, and which of two
  links to one member stays. It asks `LinkEvents` which peers to admit, and reports what opened,
  closed and arrived.
* `LinkStreams` buffers the messages of a state machine until it flushes them. They cannot wait in
  a link's outbox: another sender might flush that before the store has committed what led to them.
* `LinkRekeying` replaces links that were authenticated by an older secret: one by one while both
  secrets are held, at once when the older one is removed. A link that outlives its secret by
  `REMOVED_SECRET_GRACE_S_MAX` is closed.
* `RefusalLog` logs why nodes refuse each other, in few lines. A refused node logs one error for
  each address and reason until something changes there; a refusing node counts each refusal, and
  logs each reason at most once a minute.

Spec: protocol/spec/handshake.md; protocol/spec/sealing.md, K5 and K6.
"""

import enum
import errno
import socket
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import Final, Protocol

import structlog
import trio

from meshlb.bounded import keep_newest
from meshlb.cluster.pins.interfaces import Streams
from meshlb.cluster.secrets import ClusterKeys
from meshlb.cluster.transport.datagrams import BACKLOG
from meshlb.cluster.transport.link import CloseReason, Link, MessageReceiver
from meshlb.cluster.transport.link_handshake import (
    READ_BYTES,
    AdmissionCheck,
    Handshaker,
    StreamAndOutcome,
)
from meshlb.cluster.transport.quiet_links import QuietLinks
from meshlb.cluster.transport.unsendable import encode_or_report
from meshlb.core.membership.members import MEMBERS_LIVE_MAX
from meshlb.counters import MeshCounters
from meshlb.errors import WireError
from meshlb.logs.throttle import LogThrottle
from meshlb.model import Address, NodeName
from meshlb.net import own_time
from meshlb.net.containment import abort_after_bug, keep_running, run_once
from meshlb.net.reactor import Reactor
from meshlb.net.sockets.accepting import accept_streams
from meshlb.net.sockets.strangers import Strangers
from meshlb.net.sockets.tcp import NO_SUCH_ADDRESS, can_bind
from meshlb.net.tls.between_nodes import MemberStream, MutualTls
from meshlb.records import dataclass
from meshlb.wire.handshake import (
    EPHEMERAL_KEY_BYTES,
    Identity,
    Initiator,
    PeerRefusal,
    RefusePeer,
    Responder,
    SecureStream,
)
from meshlb.wire.messages import Message
from meshlb.wire.refusal import Refusal
from meshlb.wire.seal import ClusterLabel, Keyring
from meshlb.wire.versions import OUR_VERSIONS, QUIET_VERSIONS, Versions

_log = structlog.get_logger("meshlb.cluster")


HALF_OPEN_MAX: Final = 64
"""The most unfinished handshakes of accepted connections.

One more cancels the oldest: a normal handshake takes milliseconds, so the oldest has stalled.
"""

DIALS_MAX: Final = 64
"""The most dials in progress; a further one is dropped, and is asked for again later."""

LINKS_MAX: Final = 1_024
"""The most established links, which is more than a cluster may have members.

A further one is refused (`too-many-connections`).
"""

CONNECT_TIMEOUT_S: Final = 3.0

HANDSHAKE_TIMEOUT_S: Final = 5.0
"""How long a handshake may take. Two links that opened closer together than this may come from two
members that dialled each other at the same time, see `losing_link`."""

REFUSAL_LINGER_S: Final = 1.0
"""How long a refused peer gets to read the reason before its connection is closed."""


SHORT_LIVED_S: Final = 1.0
SHORT_LIVED_LINKS_MAX: Final = 8
"""The back-off for links that keep failing.

After `SHORT_LIVED_LINKS_MAX` links in a row to one address have each ended within `SHORT_LIVED_S`,
a dial first waits for `SHORT_LIVED_S`. Any reason for closing counts, because only one side knows
if a frame was malformed.
"""


class DialFailure(enum.Enum):
    """Why a dial has reached no node."""

    TIMED_OUT = enum.auto()
    """No answer came in time; there may be a node or not."""
    PORT_CLOSED = enum.auto()
    """The machine has answered that nothing listens on this port."""
    BROKEN = enum.auto()
    """The address is unreachable, or the connection broke before the end of the handshake."""


class LinkEvents(MessageReceiver, Protocol):
    """The owner of `Links`, which decides which peers to admit, and is notified of events."""

    def clusters(self) -> tuple[int, ...]:
        """Return the ids of this node's cluster and its predecessors, for the handshake."""
        ...

    def admit(self, peer: Identity) -> Refusal | None:
        """Return why an authenticated peer may not have a link; None if it may."""
        ...

    def on_old_peer(self, peer: Identity) -> None:
        """Note that an authenticated peer was refused because its release is too old."""
        ...

    def on_link_opened(self, link: Link) -> None:
        """Use `link` for its peer from now on."""
        ...

    def on_link_closed(self, link: Link) -> None:
        """Stop using `link`, as there is no longer a link to its peer."""
        ...

    def on_outbox_space(self) -> None:
        """Send messages that were held back, as the outbox of some link has space again."""
        ...

    def on_dial_accepted(self, address: Address) -> None:
        """Note that `address` has accepted a dial; the handshake follows."""
        ...

    def is_synced(self) -> bool:
        """Return whether this node has the whole stick table, for the handshake."""
        ...

    def on_dial_failed(self, address: Address, failure: DialFailure) -> None:
        """Note that a dial has opened no link."""
        ...

    def on_dial_refused(
        self, address: Address, refusal: Refusal, *, is_peer_synced: bool | None
    ) -> None:
        """Note that the handshake of a dial has ended with a refusal by either side.

        If the peer has refused this node, `is_peer_synced` is whether the peer reported that it is
        in sync. It is None if this node has refused the peer.
        """
        ...


@dataclass(frozen=True, slots=True)
class Credentials:
    """The identity of this node, and the secrets that prove it."""

    me: Identity
    keyring: Keyring
    label: ClusterLabel
    """A hash of the cluster's name."""
    versions: Versions = OUR_VERSIONS


class Links:
    """Opens and keeps the links of this node."""

    def __init__(
        self,
        credentials: Credentials,
        *,
        reactor: Reactor,
        events: LinkEvents,
        counters: MeshCounters,
        refusals: RefusalLog,
        random_bytes: Callable[[int], bytes],
        tls: MutualTls | None = None,
        missing_address: Address | None = None,
        quiet_links: QuietLinks | None = None,
    ) -> None:
        """Store the dependencies.

        Args:
            random_bytes: returns the given number of random bytes, suitable for keys.
            tls: the certificates; None for plain TCP.
            missing_address: this node's cluster address, if the machine does not have it yet. Dials
                fail until it appears.
            quiet_links: gets the second connections between members.
        """
        self._quiet_links = quiet_links or QuietLinks(reactor)
        self._quiet_links.links.bind(self)
        self._missing_address = missing_address
        self._reactor = reactor
        self._credentials = credentials
        self._events = events
        self._counters = counters
        self._refusals = refusals
        self._random_bytes = random_bytes
        self._handshaker = Handshaker(tls)
        self._by_name: dict[NodeName, Link] = {}
        self._half_open = Strangers(HALF_OPEN_MAX)
        """The unfinished handshakes of accepted connections; see `HALF_OPEN_MAX`."""
        self._dialling: set[Address] = set()
        self._short_lived_links: dict[Address, int] = {}
        """How many links in a row to each address have ended within `SHORT_LIVED_S`."""
        self._renewing: dict[Address, Link] = {}
        """The links that `renew` is replacing, by the address that is being dialled for that."""
        self._nursery: trio.Nursery | None = None

    async def run(
        self,
        listener: socket.socket,
        *,
        task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Accept and dial until cancelled; then close all links."""
        async with trio.open_nursery() as self._nursery:
            serve = partial(run_once, "cluster links", self._serve_accepted)
            accept = partial(accept_streams, listener, serve, self._nursery, backlog=BACKLOG)
            self._nursery.start_soon(keep_running, "cluster links", accept)
            task_status.started()

    def set_keyring(self, keyring: Keyring) -> None:
        """Use `keyring` in handshakes from now on; close links whose key id names another secret.

        Key ids are short, so the thief of a secret can craft one that has the id of its
        replacement.
        """
        for link in self.all():
            previous_secret = self._credentials.keyring.secret(link.key_id)
            if keyring.secret(link.key_id) not in (None, previous_secret):
                link.close("key-removed")
        # A quiet link may have another secret than its usual link, and is cheap to do without.
        for quiet in self._quiet_links.all():
            if keyring.secret(quiet.key_id) != self._credentials.keyring.secret(quiet.key_id):
                quiet.close()
        self._credentials = replace(self._credentials, keyring=keyring)

    def set_tls(self, tls: MutualTls | None) -> None:
        """Use other certificates from now on; close links to members that these do not admit."""
        self._handshaker = Handshaker(tls)
        for link in self.all():
            if tls is not None and not link.is_accepted_by(tls):
                link.close("certificate")
        for quiet in self._quiet_links.all():
            if not self._handshaker.accepts(quiet.stream, quiet.name):
                quiet.close()

    def to(self, name: NodeName) -> Link | None:
        """Return the open link to a member, or None."""
        return self._by_name.get(name)

    def all(self) -> tuple[Link, ...]:
        """Return the open links, one for each linked member."""
        return tuple(self._by_name.values())

    def names(self) -> tuple[NodeName, ...]:
        """Return the names of the linked members."""
        return tuple(self._by_name)

    def close(self, name: NodeName, reason: CloseReason) -> None:
        """Close the link to a member, if there is one."""
        if (link := self._by_name.get(name)) is not None:
            link.close(reason)

    def dial(self, address: Address) -> None:
        """Try once, in the background, to open a link to the node at `address`."""
        if self._nursery is None or address in self._dialling or len(self._dialling) >= DIALS_MAX:
            return
        self._dialling.add(address)
        self._nursery.start_soon(run_once, "cluster links", self._dial, address)

    def renew(self, link: Link) -> None:
        """Try once to replace `link` with one that is authenticated by the present secret."""
        self._renewing[link.peer.address] = link
        self.dial(link.peer.address)

    def dial_quiet(self, link: Link) -> None:
        """Try once, in the background, to open a quiet link to the peer of `link`."""
        if self._nursery is not None:
            self._nursery.start_soon(run_once, "cluster links", self._dial_quiet, link)

    # Opening -----------------------------------------------------------------------------

    async def _dial(self, address: Address) -> None:
        """Connect to `address`, and run the link until it ends; or report why there is none."""
        try:
            if self._short_lived_links.get(address, 0) >= SHORT_LIVED_LINKS_MAX:
                await trio.sleep(SHORT_LIVED_S)
            handshake = await self._connect_and_handshake(address)
        finally:
            self._dialling.discard(address)
            self._renewing.pop(address, None)

        match handshake:
            case (stream, SecureStream() as established):
                self._refusals.admitted_by(address)
                try:
                    await self._run_link(stream, established, dialled=address)
                finally:
                    await trio.aclose_forcefully(stream)
            case (_, PeerRefusal(reason, is_synced)):
                self._refusals.refused_by(address, reason)
                self._events.on_dial_refused(address, reason, is_peer_synced=is_synced)
            case (_, RefusePeer(reason) as refused):
                self._refusals.refused_by(address, reason, refused.detail)
                self._events.on_dial_refused(address, reason, is_peer_synced=None)
            case DialFailure() as failure:
                self._events.on_dial_failed(address, failure)

    async def _dial_quiet(self, link: Link) -> None:
        """Connect to the peer of `link` again, and serve that connection as a quiet link."""
        handshake: StreamAndOutcome | None = None
        with self._failures_counted():
            tcp_stream = await self._connect(link.dialled_address or link.peer.address)
            handshake = await self._handshake(
                tcp_stream, Initiator, self._events.admit, QUIET_VERSIONS
            )
        match handshake:
            case (stream, SecureStream() as established):
                await self._run_quiet_link(stream, established)

    async def _run_quiet_link(self, stream: MemberStream, established: SecureStream) -> None:
        try:
            if self._handshaker.accepts(stream, established.peer.name):
                await self._quiet_links.serve(stream, established)
        finally:
            await trio.aclose_forcefully(stream)

    async def _connect_and_handshake(self, address: Address) -> StreamAndOutcome | DialFailure:
        """Connect and run the handshake; return its outcome, or why it was not completed."""
        outcome: StreamAndOutcome | DialFailure = DialFailure.BROKEN
        with self._failures_counted():
            try:
                outcome = await self._handshake(
                    await self._connect(address), Initiator, self._admit_dialled
                )
            except trio.TooSlowError:
                outcome = DialFailure.TIMED_OUT
                # `_failures_counted` counts the error, and swallows it.
                raise
            except OSError as error:
                if _is_connection_refused(error):
                    outcome = DialFailure.PORT_CLOSED
                raise
        return outcome

    async def _connect(self, address: Address) -> trio.SocketStream:
        if self._missing_address is not None and not can_bind(self._missing_address):
            # If it dialled from another address, a clone of a member's machine would be taken for
            # that member.
            raise OSError(errno.EADDRNOTAVAIL, NO_SUCH_ADDRESS)
        with own_time.fail_after(CONNECT_TIMEOUT_S):
            stream = await trio.open_tcp_stream(address.host, address.port)
        self._events.on_dial_accepted(address)
        return stream

    async def _handshake[Side: Initiator | Responder](
        self,
        tcp_stream: trio.SocketStream,
        side: type[Side],
        admit: AdmissionCheck,
        versions: Versions | None = None,
    ) -> StreamAndOutcome:
        """Run the handshake as `side`, and close the connection unless the handshake succeeds."""
        handshake: StreamAndOutcome | None = None
        initial_keyring = self._credentials.keyring
        try:
            with own_time.fail_after(HANDSHAKE_TIMEOUT_S):
                stream, outcome = await self._handshaker.handshake(
                    tcp_stream,
                    self._new_handshake(side, versions or self._credentials.versions),
                    admit,
                )
                if isinstance(outcome, SecureStream):
                    # The keyring may have changed while the handshake was waiting.
                    key_id = outcome.key_id
                    if self._credentials.keyring.secret(key_id) != initial_keyring.secret(key_id):
                        raise trio.BrokenResourceError("the secret was removed meanwhile")
                handshake = stream, outcome
                if isinstance(outcome, RefusePeer) and outcome.old_peer is not None:
                    self._events.on_old_peer(outcome.old_peer)
                if side is Responder and isinstance(handshake[1], RefusePeer):
                    await self._log_refusal_and_linger(tcp_stream, handshake[1])
        finally:
            if handshake is None or not isinstance(handshake[1], SecureStream):
                await trio.aclose_forcefully(tcp_stream)
        return handshake

    def _admit_dialled(self, peer: Identity) -> Refusal | None:
        """Return why a dialled peer is refused; None to admit it.

        Several addresses may lead to one member, so a peer that already has a link is refused,
        unless that link is being replaced.
        """
        current = self._by_name.get(peer.name)
        if (
            current is not None
            and current.is_open
            # The same boot id means the same process: the peer has not restarted.
            and current.peer.boot_id == peer.boot_id
            and current not in self._renewing.values()
        ):
            return Refusal.LINKED
        return self._events.admit(peer)

    async def _serve_accepted(self, tcp_stream: trio.SocketStream) -> None:
        """Run the handshake on an accepted connection, and then the link until it ends."""
        handshake: StreamAndOutcome | None = None
        with self._limit_half_open(), self._failures_counted():
            handshake = await self._handshake(tcp_stream, Responder, self._admit_accepted)
        match handshake:
            case (stream, SecureStream(is_quiet=True) as established):
                await self._run_quiet_link(stream, established)
            case (stream, SecureStream() as established):
                await self._run_link(stream, established, dialled=None)

    async def _log_refusal_and_linger(
        self, tcp_stream: trio.SocketStream, refused: RefusePeer
    ) -> None:
        """Log a refusal, and give the peer time to read it."""
        self._refusals.refused_peer(
            _peer_address(tcp_stream),
            refused.reason,
            refused.claimed_name,
            now=trio.current_time(),
            detail=refused.detail,
        )
        # Closing a socket with unread bytes sends a reset, which can overtake the refusal.
        with trio.move_on_after(REFUSAL_LINGER_S):
            await tcp_stream.send_eof()
            while await tcp_stream.receive_some(READ_BYTES):
                pass

    def _admit_accepted(self, peer: Identity) -> Refusal | None:
        """Return why a peer that has dialled is refused; None to admit it.

        The limit of links is checked here, once the peer is authenticated, so that strangers do not
        learn of it.
        """
        if len(self._by_name) >= LINKS_MAX and peer.name not in self._by_name:
            return Refusal.TOO_MANY
        return self._events.admit(peer)

    def _new_handshake[Side: Initiator | Responder](
        self, side: type[Side], versions: Versions
    ) -> Side:
        """Create the handshake's state machine, with a fresh ephemeral key."""
        return side(
            replace(self._credentials.me, clusters=self._events.clusters()),
            keyring=self._credentials.keyring,
            label=self._credentials.label,
            ephemeral=self._random_bytes(EPHEMERAL_KEY_BYTES),
            versions=versions,
            is_synced=self._events.is_synced(),
        )

    @contextmanager
    def _limit_half_open(self) -> Iterator[None]:
        """Count the block as an unfinished handshake; one too many cancels the oldest."""
        with trio.CancelScope() as scope:
            if self._half_open.add(scope.cancel):
                self._counters.handshakes_failed["crowded-out"] += 1
            try:
                yield
            finally:
                self._half_open.discard(scope.cancel)

    @contextmanager
    def _failures_counted(self) -> Iterator[None]:
        """Count and suppress handshake failures, which are normal and must not end a task."""
        try:
            yield
        except trio.TooSlowError:
            self._counters.handshakes_failed["timeout"] += 1
        except WireError:
            self._counters.handshakes_failed["not-meshlb"] += 1
        except OSError, trio.BrokenResourceError, trio.ClosedResourceError:
            self._counters.handshakes_failed["broken"] += 1

    # Open links --------------------------------------------------------------------------

    async def _run_link(
        self, stream: MemberStream, established: SecureStream, *, dialled: Address | None
    ) -> None:
        """Use `stream` as a link until that ends; the caller closes the stream."""
        if not self._handshaker.accepts(stream, established.peer.name):
            return  # The CA was removed during the handshake.
        link = self._new_link(stream, established, dialled)
        current = self._by_name.get(link.name)
        if current is not None:
            loser = losing_link(current, link, me=self._credentials.me.name)
            loser.close("replaced")
            if loser is link:
                return
            self._quiet_links.close_links_with(link.name)
        self._by_name[link.name] = link
        self._counters.links_opened += 1
        try:
            self._events.on_link_opened(link)
            await link.run(self._events)
        finally:
            link.close("broken")  # This has no effect if the link is already closed.
            self._counters.links_closed[link.close_reason or "shutdown"] += 1
            if self._by_name.get(link.name) is link:  # Otherwise a new link has replaced it.
                del self._by_name[link.name]
                self._quiet_links.close_links_with(link.name)
                self._events.on_link_closed(link)
                self._note_lifetime(link)

    def _note_lifetime(self, link: Link) -> None:
        """Count a short-lived link towards the back-off of dials; a longer one resets the count."""
        for address in {link.peer.address, link.dialled_address or link.peer.address}:
            count = self._short_lived_links.pop(address, 0)
            if trio.current_time() < link.opened_at + SHORT_LIVED_S:
                keep_newest(self._short_lived_links, address, count + 1, LINKS_MAX)

    def _new_link(
        self, stream: MemberStream, established: SecureStream, dialled: Address | None
    ) -> Link:
        return Link(
            stream,
            established,
            reactor=self._reactor,
            dialled=dialled,
            now=trio.current_time(),
            on_low=self._events.on_outbox_space,
            on_unknown=self._counters.count_unknown,
        )


def losing_link(current: Link, new: Link, *, me: NodeName) -> Link:
    """Return which of two links from `me` to one member is closed; that member decides the same.

    If both sides dialled at the same time, the link that the node with the lower name has dialled
    stays. Otherwise the side that dialled no longer had a link, so the current one is dead.
    """
    is_simultaneous_dial = (
        current.peer.boot_id == new.peer.boot_id
        and (current.dialled_address is None) != (new.dialled_address is None)
        and new.opened_at - current.opened_at <= HANDSHAKE_TIMEOUT_S
    )
    if not is_simultaneous_dial:
        return current
    has_lower_name = me < new.name
    is_new_ours = new.dialled_address is not None
    return current if is_new_ours == has_lower_name else new


def _is_connection_refused(error: OSError) -> bool:
    # `trio.open_tcp_stream` groups the errors of its attempts in the cause of an `OSError`.
    attempts = error.__cause__
    return isinstance(attempts, ExceptionGroup) and isinstance(
        attempts.exceptions[0], ConnectionRefusedError
    )


def _peer_address(stream: trio.SocketStream) -> Address:
    """Return the peer's address for the log; 0.0.0.0:0 if it is no longer known."""
    try:
        host, port = stream.socket.getpeername()[:2]
    except OSError:
        return Address("0.0.0.0", 0)
    return Address(host, port)


class LinkStreams(Streams):
    """Buffers the messages of the pins' or the values' state machine until it calls `flush`."""

    def __init__(self) -> None:
        self.links: Links | None = None
        """The node's links; None if it belongs to no cluster."""
        self._buffered: dict[Link, list[bytes]] = {}
        self._encoded: dict[int, tuple[bytes, Message]] = {}
        """The encodings of the buffered messages by `id()`, to encode each once for all peers.

        Each message is kept too, so that its `id()` cannot be reused.
        """

    def send(self, peer: NodeName, message: Message) -> None:
        """Send `message` with the next `flush`; drop it unless a link to `peer` supports it."""
        link = None if self.links is None else self.links.to(peer)
        if link is None or not link.supports(type(message)):
            return
        if (cached := self._encoded.get(id(message))) is None:
            try:
                encoded = encode_or_report(message)
            except Exception:
                abort_after_bug(link)
                return
            if encoded is None:
                return
            cached = self._encoded[id(message)] = encoded, message
        self._buffered.setdefault(link, []).append(cached[0])

    def accepts_more(self, peer: NodeName) -> bool:
        """Return whether the link to `peer` has space for bulk messages, which can wait."""
        link = None if self.links is None else self.links.to(peer)
        return link is not None and link.has_outbox_space

    def peers(self) -> Collection[NodeName]:
        """Return all members to which there is a link."""
        return () if self.links is None else self.links.names()

    def flush(self) -> None:
        """Send the messages queued since the last call."""
        if self._buffered:
            waiting = self._buffered
            self._buffered = {}
            self._encoded.clear()
            for link in waiting:
                try:
                    link.send_encoded(waiting[link])
                except Exception:
                    abort_after_bug(link)


REKEY_INTERVAL_S: Final = 0.5
"""The pause between replacing two links while both secrets are held.

Each replacement causes some claims (requests to agree on a pin) to be sent again.
"""

REMOVED_SECRET_GRACE_S_MAX: Final = 4.0
"""How long a link may stay after `LinkRekeying.step` has found that its secret was removed.

The manual promises 5 s, which includes the waits for that step and for the one that closes the
link.
"""


class LinkRekeying:
    """Replaces links after the cluster's secrets have changed."""

    def __init__(self, me: NodeName, keys: ClusterKeys) -> None:
        self._me = me
        self._keys = keys
        self._close_at: dict[Link, float] = {}
        """When to close each link whose secret was removed."""
        self._next_renewal_at = 0.0
        self._renewal_count = 0
        """The number of attempts so far, by which the links are picked in round-robin order."""
        self.is_busy = False
        """Whether the last step has found links to replace."""

    def step(self, links: Links, now: float) -> None:
        """Replace or close links that are due; called a few times a second, with monotonic time."""
        keyring = self._keys.keyring
        # The first secret of the keyring is the one in use.
        stale = [link for link in links.all() if link.key_id != keyring.key_ids[0]]
        self.is_busy = bool(stale)
        if not stale:
            self._close_at.clear()
            return

        # Links whose secret was removed are all replaced at once, or closed at their deadline.
        removed = [link for link in stale if link.key_id not in keyring.key_ids]
        self._close_at = {
            link: self._close_at.get(link, now + REMOVED_SECRET_GRACE_S_MAX) for link in removed
        }
        for link, close_at in self._close_at.items():
            if now >= close_at:
                link.close("key-removed")
            elif self._should_redial(link):
                links.renew(link)

        # The others still have a valid secret, so they are replaced one at a time.
        still_valid = [
            link for link in stale if link not in self._close_at and self._should_redial(link)
        ]
        if still_valid and now >= self._next_renewal_at:
            self._next_renewal_at = now + REKEY_INTERVAL_S
            self._renewal_count += 1
            links.renew(still_valid[self._renewal_count % len(still_valid)])

    def _should_redial(self, link: Link) -> bool:
        """Return whether it is up to this node to replace `link` now.

        The node with the lower name dials, once both sides encrypt with the same secret.
        """
        # This is the peer's latest report on its keyring; `sealing` is the secret with which it
        # encrypts.
        report = self._keys.report_of(link.name)
        uses_same_secret = report is not None and report.sealing == self._keys.keyring.key_ids[0]
        return uses_same_secret and self._me < link.name


REFUSAL_LOG_EVERY_S: Final = 60.0

REFUSING_ADDRESSES_MAX: Final = 1_024
"""The most addresses whose last refusal is remembered; beyond it the oldest is forgotten."""

# The explanations for the log. A refusal that is not listed here is only counted.
_EXPLANATIONS: Final = {
    Refusal.OTHER_SECRET: "this node has none of the cluster's secrets",
    Refusal.OTHER_CLUSTER: "the member belongs to a cluster with a different name",
    Refusal.SEPARATE: (
        "the member belongs to a separate cluster with the same name, and the two do not merge; to"
        " move a node to the other cluster, move its data_dir away"
    ),
    Refusal.NAME_TAKEN: "a live member at another address has this node's name",
    Refusal.OTHER_VERSION: "the releases of the two nodes are too far apart",
    Refusal.CLUSTER_FULL: f"the cluster already has the maximum of {MEMBERS_LIVE_MAX} members",
    Refusal.TOO_MANY: "the member has too many connections",
    Refusal.TLS_REQUIRED: "the member requires TLS, but this node has no [cluster] tls",
    Refusal.NO_TLS: "the member does not use TLS, but this node has [cluster] tls",
    Refusal.CERTIFICATE: "one of the two nodes rejects the other's certificate",
    Refusal.UNKNOWN: "the member gave a reason that only a later version knows",
}


class RefusalLog:
    """Counts and logs refusals in both directions."""

    def __init__(self, counters: MeshCounters) -> None:
        self._counters = counters
        self._logged: dict[Address, Refusal] = {}
        self._throttle = LogThrottle(REFUSAL_LOG_EVERY_S)

    def refused_by(self, address: Address, reason: Refusal, detail: str = "") -> None:
        """Note that the member at `address` has refused this node."""
        self._counters.refused_by_peers[reason.value] += 1
        if reason not in _EXPLANATIONS or self._logged.get(address) is reason:
            return
        keep_newest(self._logged, address, reason, REFUSING_ADDRESSES_MAX)
        _log.error(
            "a member refused this node; retrying",
            member=str(address),
            reason=reason.value,
            meaning=_EXPLANATIONS[reason],
            **_detail_field(detail),
        )

    def admitted_by(self, address: Address) -> None:
        """Note that a handshake succeeded, so that a later refusal by `address` is logged."""
        self._logged.pop(address, None)

    def refused_peer(
        self,
        source: Address,
        reason: Refusal,
        claimed_name: NodeName | None,
        *,
        now: float,
        detail: str = "",
    ) -> None:
        """Note that this node has refused a connection; `now` is in monotonic seconds."""
        self._counters.handshakes_refused[reason.value] += 1
        if reason not in _EXPLANATIONS or not self._throttle.due(now, reason):
            return
        _log.warning(
            "refused a connection from another node; logged at most once a minute",
            source=str(source),
            claimed_name=claimed_name,
            reason=reason.value,
            times=self._counters.handshakes_refused[reason.value],
            **_detail_field(detail),
        )


def _detail_field(detail: str) -> dict[str, str]:
    return {"detail": detail} if detail else {}
