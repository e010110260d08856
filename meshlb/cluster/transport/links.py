"""All streams of a node to other members: accepted or dialled, at most one to each.

A *link* is a TCP stream whose handshake has authenticated the peer. Both `_dial` and `_accepted`
run that handshake in `_greet`, and then stay in `_run_link` until the link ends.

* `Links` owns the listening side, dialling, the limits on unfinished handshakes, and which of two
  links to one member stays. It asks `LinkEvents` which peers to admit, and reports what opened,
  closed and arrived.
* `LinkStreams` holds back the messages of a round until they are flushed. Other senders use
  the same links, and must not send these messages before the store has committed what led to them.
* `LinkRekeying` replaces links that were authenticated by an older secret: one by one while both
  secrets are held, at once when the older one is removed. A link that outlives its secret by
  `REMOVED_S_MAX` is closed.
* `RefusalLog` logs why nodes refuse each other, in few lines. A refused node logs one error for
  each address and reason until something changes there; a refusing node counts each refusal, and
  logs each reason at most once a minute. docs/troubleshooting.md says what to do about each reason.

Spec: protocol/spec/handshake.md; protocol/spec/sealing.md, K5 and K6.
"""

import enum
import errno
import socket
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import Final, Protocol, TypeVar

import structlog
import trio

from meshlb.bounded import keep_newest
from meshlb.cluster.secrets import ClusterKeys
from meshlb.cluster.transport.datagrams import BACKLOG
from meshlb.cluster.transport.link import CloseReason, Link
from meshlb.cluster.transport.link_handshake import READ_BYTES, Greeted, HandshakeChannel, Judge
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
from meshlb.wire.codec import encode_message
from meshlb.wire.handshake import (
    EPHEMERAL_BYTES,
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

_log = structlog.get_logger("meshlb.cluster")

Side = TypeVar("Side", bound=Initiator | Responder)
"""A side of the handshake."""

HALF_OPEN_MAX: Final = 64
"""The number of unfinished handshakes of accepted connections. One more ends the oldest: a normal
handshake takes milliseconds, so the oldest has stalled."""

DIALS_MAX: Final = 64
"""The number of dials under way; a further one is dropped, and the dispatcher asks for it again."""

LINKS_MAX: Final = 1_024
"""The number of established links, which is more than a cluster may have members. A further one is
refused (`too-many-connections`)."""

CONNECT_S: Final = 3.0

HANDSHAKE_S: Final = 5.0
"""How long a handshake may take. Two links that opened closer together than this may come from two
members that dialled each other at the same time, see `losing_link`."""

FAREWELL_S: Final = 1.0
"""How long a refused peer gets to read the reason."""


BRIEF_S: Final = 1.0
BRIEF_LINKS_MAX: Final = 8
"""After this many links in a row to one address have each ended within `BRIEF_S`, a dial waits
that long. The reason does not matter: only one side knows that a frame was malformed."""


class DialFailure(enum.Enum):
    """Why a dial has reached no node."""

    SILENT = enum.auto()
    """No answer came in time; there may be a node or not."""
    VACANT = enum.auto()
    """The machine has answered that nothing listens on this port."""
    BROKEN = enum.auto()
    """The address is unreachable, or the connection broke before the end of the handshake."""


class LinkEvents(Protocol):
    """The owner of `Links`, which answers its questions and is notified of events."""

    def clusters(self) -> tuple[int, ...]:
        """Return the cluster to which this node belongs; the handshake tells the peer."""
        ...

    def admit(self, peer: Identity) -> Refusal | None:
        """Return why an authenticated peer may not have a link; None if it may."""
        ...

    def link_opened(self, link: Link) -> None:
        """Use `link` for its peer from now on."""
        ...

    def link_closed(self, link: Link) -> None:
        """Stop using `link`, as there is no longer a link to its peer."""
        ...

    def outbox_low(self) -> None:
        """Send messages that were held back, as the outbox of some link has room again."""
        ...

    def dial_accepted(self, address: Address) -> None:
        """Note that `address` has accepted a dial; the handshake follows."""
        ...

    def is_synced(self) -> bool:
        """Return whether this node is in sync; the handshake tells the peer."""
        ...

    def dial_failed(self, address: Address, failure: DialFailure) -> None:
        """Note that a dial has opened no link."""
        ...

    def dial_refused(
        self, address: Address, refusal: Refusal, *, is_peer_synced: bool | None
    ) -> None:
        """Note that the handshake of a dial has ended with a refusal by either side.

        `is_peer_synced` is what the peer reported when it refused this node; None if it did not, or
        if this node refused the peer.
        """
        ...

    def deliver(self, link: Link, messages: tuple[Message, ...]) -> None:
        """Handle the messages of a frame that has arrived on `link`."""
        ...


@dataclass(frozen=True, slots=True)
class Credentials:
    """The identity of this node, and the secrets that prove it."""

    me: Identity
    keyring: Keyring
    label: ClusterLabel


class Links:
    """Opens and keeps the links of this node."""

    def __init__(
        self,
        credentials: Credentials,
        *,
        reactor: Reactor,
        events: LinkEvents,
        counters: MeshCounters,
        refusals: "RefusalLog",
        draw: Callable[[int], bytes],
        tls: MutualTls | None = None,
        awaited: Address | None = None,
    ) -> None:
        """Store the dependencies.

        `draw` returns random bytes suitable for keys; without `tls`, streams are plain TCP.
        `awaited` is this node's address if the machine lacks it; dials fail until it appears.
        """
        self._awaited = awaited
        self._reactor = reactor
        self._credentials = credentials
        self._events = events
        self._counters = counters
        self._refusals = refusals
        self._draw = draw
        self._channel = HandshakeChannel(tls)
        self._by_name: dict[NodeName, Link] = {}
        self._half_open = Strangers(HALF_OPEN_MAX)
        self._dialling: set[Address] = set()
        self._brief_links: dict[Address, int] = {}
        """How many links in a row to each address have ended within `BRIEF_S`."""
        self._renewing: dict[Address, Link] = {}
        self._nursery: trio.Nursery | None = None

    async def run(
        self,
        listener: socket.socket,
        *,
        task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Accept and dial until cancelled; then close all links."""
        async with trio.open_nursery() as self._nursery:
            serve = partial(run_once, "cluster links", self._accepted)
            accept = partial(accept_streams, listener, serve, self._nursery, backlog=BACKLOG)
            self._nursery.start_soon(keep_running, "cluster links", accept)
            task_status.started()

    def set_keyring(self, keyring: Keyring) -> None:
        """Use `keyring` in handshakes from now on; close links whose id now names a new secret.

        Key ids are short, so a thief can craft a secret that has the id of the replacement secret.
        """
        for link in self.all():
            before = self._credentials.keyring.secret(link.key_id)
            if keyring.secret(link.key_id) not in (None, before):
                link.close("key-removed")
        self._credentials = replace(self._credentials, keyring=keyring)

    def set_tls(self, tls: MutualTls | None) -> None:
        """Use other certificates from now on; close links to members that these do not admit."""
        self._channel = HandshakeChannel(tls)
        for link in self.all():
            if tls is not None and not link.is_accepted_by(tls):
                link.close("certificate")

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

    # Opening -----------------------------------------------------------------------------

    async def _dial(self, address: Address) -> None:
        try:
            if self._brief_links.get(address, 0) >= BRIEF_LINKS_MAX:
                await trio.sleep(BRIEF_S)
            greeted = await self._reach(address)
        finally:
            self._dialling.discard(address)
            self._renewing.pop(address, None)
        match greeted:
            case (stream, SecureStream() as established):
                self._refusals.admitted_by(address)
                try:
                    await self._run_link(stream, established, dialled=address)
                finally:
                    await trio.aclose_forcefully(stream)
            case (_, PeerRefusal(reason, is_synced)):
                self._refusals.refused_by(address, reason)
                self._events.dial_refused(address, reason, is_peer_synced=is_synced)
            case (_, RefusePeer(reason) as refused):
                self._refusals.refused_by(address, reason, refused.detail)
                self._events.dial_refused(address, reason, is_peer_synced=None)
            case DialFailure() as failure:
                self._events.dial_failed(address, failure)

    async def _reach(self, address: Address) -> Greeted | DialFailure:
        outcome: Greeted | DialFailure = DialFailure.BROKEN
        with self._failures_counted():
            try:
                outcome = await self._greet(
                    await self._connect(address), Initiator, self._judge_dialled
                )
            except trio.TooSlowError:
                outcome = DialFailure.SILENT
                raise
            except OSError as error:
                if _is_refused(error):
                    outcome = DialFailure.VACANT
                raise
        return outcome

    async def _connect(self, address: Address) -> trio.SocketStream:
        if self._awaited is not None and not can_bind(self._awaited):
            # Dialling from another address, a clone of a member's machine would pass for it.
            raise OSError(errno.EADDRNOTAVAIL, NO_SUCH_ADDRESS)
        with own_time.fail_after(CONNECT_S):
            stream = await trio.open_tcp_stream(address.host, address.port)
        self._events.dial_accepted(address)
        return stream

    async def _greet(self, raw: trio.SocketStream, side: type[Side], judge: Judge) -> Greeted:
        """Run the handshake, and close the connection unless it establishes a stream."""
        greeted: Greeted | None = None
        keyring = self._credentials.keyring
        try:
            with own_time.fail_after(HANDSHAKE_S):
                stream, outcome = await self._channel.greet(raw, self._side(side), judge)
                if isinstance(outcome, SecureStream):
                    key_id = outcome.key_id
                    if self._credentials.keyring.secret(key_id) != keyring.secret(key_id):
                        raise trio.BrokenResourceError("the secret was removed meanwhile")
                greeted = stream, outcome
                if side is Responder and isinstance(greeted[1], RefusePeer):
                    await self._turn_away(raw, greeted[1])
        finally:
            if greeted is None or not isinstance(greeted[1], SecureStream):
                await trio.aclose_forcefully(raw)
        return greeted

    def _judge_dialled(self, peer: Identity) -> Refusal | None:
        """Refuse a peer that already has a link: several addresses may lead to one member."""
        current = self._by_name.get(peer.name)
        if (
            current is not None
            and current.is_open
            and current.peer.boot_id == peer.boot_id
            and current not in self._renewing.values()
        ):
            return Refusal.LINKED
        return self._events.admit(peer)

    async def _accepted(self, raw: trio.SocketStream) -> None:
        greeted: Greeted | None = None
        with self._half_opened(), self._failures_counted():
            greeted = await self._greet(raw, Responder, self._judge_accepted)
        match greeted:
            case (stream, SecureStream() as established):
                await self._run_link(stream, established, dialled=None)

    async def _turn_away(self, raw: trio.SocketStream, refused: RefusePeer) -> None:
        """Log a refusal, and give the peer time to read it."""
        self._refusals.refused(
            _source(raw),
            refused.reason,
            refused.claimed_name,
            now=trio.current_time(),
            detail=refused.detail,
        )
        # Closing a socket with unread bytes sends a reset, which can overtake the refusal.
        with trio.move_on_after(FAREWELL_S):
            await raw.send_eof()
            while await raw.receive_some(READ_BYTES):
                pass

    def _judge_accepted(self, peer: Identity) -> Refusal | None:
        """Refuse a peer if there are too many links; only an authenticated member learns why."""
        if len(self._by_name) >= LINKS_MAX and peer.name not in self._by_name:
            return Refusal.TOO_MANY
        return self._events.admit(peer)

    def _side(self, side: type[Side]) -> Side:
        return side(
            replace(self._credentials.me, clusters=self._events.clusters()),
            keyring=self._credentials.keyring,
            label=self._credentials.label,
            ephemeral=self._draw(EPHEMERAL_BYTES),
            is_synced=self._events.is_synced(),
        )

    @contextmanager
    def _half_opened(self) -> Iterator[None]:
        """Limit unfinished handshakes: one too many cancels the oldest."""
        with trio.CancelScope() as scope:
            if self._half_open.add(scope.cancel):
                self._counters.handshakes_failed["crowded-out"] += 1
            try:
                yield
            finally:
                self._half_open.discard(scope.cancel)

    @contextmanager
    def _failures_counted(self) -> Iterator[None]:
        """Count handshakes that fail, which is normal and must not end a task of the node."""
        try:
            yield
        except trio.TooSlowError:
            self._counters.handshakes_failed["timeout"] += 1
        except WireError:
            self._counters.handshakes_failed["not-meshlb"] += 1
        except (OSError, trio.BrokenResourceError, trio.ClosedResourceError):
            self._counters.handshakes_failed["broken"] += 1

    # Open links --------------------------------------------------------------------------

    async def _run_link(
        self, stream: MemberStream, established: SecureStream, *, dialled: Address | None
    ) -> None:
        """Use `stream` as a link until that ends; the caller closes the stream."""
        if not self._channel.accepts(stream, established.peer.name):
            return  # The CA was removed during the handshake.
        link = self._link(stream, established, dialled)
        current = self._by_name.get(link.name)
        if current is not None:
            ended = losing_link(current, link, me=self._credentials.me.name)
            ended.close("replaced")
            if ended is link:
                return
        self._by_name[link.name] = link
        self._counters.links_opened += 1
        try:
            self._events.link_opened(link)
            await link.run(self._events.deliver)
        finally:
            link.close("broken")
            self._counters.links_closed[link.close_reason or "shutdown"] += 1
            if self._by_name.get(link.name) is link:
                del self._by_name[link.name]
                self._events.link_closed(link)
                self._note_lifetime(link)

    def _note_lifetime(self, link: Link) -> None:
        for address in {link.peer.address, link.dialled or link.peer.address}:
            count = self._brief_links.pop(address, 0)
            if trio.current_time() < link.opened_at + BRIEF_S:
                keep_newest(self._brief_links, address, count + 1, LINKS_MAX)

    def _link(
        self, stream: MemberStream, established: SecureStream, dialled: Address | None
    ) -> Link:
        return Link(
            stream,
            established,
            reactor=self._reactor,
            dialled=dialled,
            now=trio.current_time(),
            on_low=self._events.outbox_low,
            on_unknown=self._counters.count_unknown,
        )


def losing_link(current: Link, new: Link, *, me: NodeName) -> Link:
    """Return which of two links from `me` to one member is closed; that member decides the same.

    If both dialled at the same time, the link that the lower name dialled stays. Otherwise the side
    that dialled no longer had a link, so the current one is dead.
    """
    is_race = (
        current.peer.boot_id == new.peer.boot_id
        and (current.dialled is None) != (new.dialled is None)
        and new.opened_at - current.opened_at <= HANDSHAKE_S
    )
    if not is_race:
        return current
    is_ours_to_dial = me < new.name
    return current if (new.dialled is not None) == is_ours_to_dial else new


def _is_refused(error: OSError) -> bool:
    attempts = error.__cause__
    return isinstance(attempts, ExceptionGroup) and isinstance(
        attempts.exceptions[0], ConnectionRefusedError
    )


def _source(stream: trio.SocketStream) -> Address:
    try:
        host, port = stream.socket.getpeername()[:2]
    except OSError:
        return Address("0.0.0.0", 0)
    return Address(host, port)


class LinkStreams:
    """The links as pins and values see them: implements `pins.interfaces.Streams`."""

    def __init__(self) -> None:
        self.links: Links | None = None
        """None if the node belongs to no cluster."""
        self._waiting: dict[Link, list[bytes]] = {}
        self._encoded: dict[int, tuple[bytes, Message]] = {}
        """The waiting messages by their `id`, so that one for several peers is encoded once."""

    def send(self, peer: NodeName, message: Message) -> None:
        """Send `message` with the next `flush`; drop it without a link that supports it."""
        link = None if self.links is None else self.links.to(peer)
        if link is None or not link.supports(type(message)):
            return
        if (known := self._encoded.get(id(message))) is None:
            try:
                known = self._encoded[id(message)] = encode_message(message), message
            except Exception:
                abort_after_bug(link)
                return
        self._waiting.setdefault(link, []).append(known[0])

    def accepts_more(self, peer: NodeName) -> bool:
        """Return whether the link to `peer` has room for messages that can wait."""
        link = None if self.links is None else self.links.to(peer)
        return link is not None and link.is_low

    def peers(self) -> Collection[NodeName]:
        """Return all members to which there is a link."""
        return () if self.links is None else self.links.names()

    def flush(self) -> None:
        """Send the messages queued since the last call."""
        if self._waiting:
            waiting = self._waiting
            self._waiting = {}
            self._encoded.clear()
            for link in waiting:
                try:
                    link.send_encoded(waiting[link])
                except Exception:
                    abort_after_bug(link)


RENEW_S: Final = 0.5
"""The pause between replacements while both secrets are held, since each repeats some claims."""

REMOVED_S_MAX: Final = 4.0
"""How long a link stays after a step has found its secret removed. The manual promises 5 s, which
includes the waits for that step and for the one that closes the link."""


class LinkRekeying:
    """Replaces links after the cluster's secrets have changed."""

    def __init__(self, me: NodeName, keys: ClusterKeys) -> None:
        self._me = me
        self._keys = keys
        self._due: dict[Link, float] = {}
        self._next_at = 0.0
        self._renewed = 0
        self.is_busy = False
        """Whether the last step has found links to replace."""

    def step(self, links: Links, now: float) -> None:
        """Replace or close links that are due; called a few times a second, with monotonic time."""
        keyring = self._keys.keyring
        stale = [link for link in links.all() if link.key_id != keyring.key_ids[0]]
        self.is_busy = bool(stale)
        if not stale:
            self._due.clear()
            return
        removed = [link for link in stale if link.key_id not in keyring.key_ids]
        self._due = {link: self._due.get(link, now + REMOVED_S_MAX) for link in removed}
        for link, due in self._due.items():
            if now >= due:
                link.close("key-removed")
            elif self._is_ours(link):
                links.renew(link)
        lasting = [link for link in stale if link not in self._due and self._is_ours(link)]
        if lasting and now >= self._next_at:
            self._next_at = now + RENEW_S
            self._renewed += 1
            links.renew(lasting[self._renewed % len(lasting)])

    def _is_ours(self, link: Link) -> bool:
        """Return whether this node has the lower name, and both sides seal with the same secret."""
        report = self._keys.report(link.name)
        agreed = report is not None and report.sealing == self._keys.keyring.key_ids[0]
        return agreed and self._me < link.name


REFUSAL_LOG_EVERY_S: Final = 60.0

REFUSING_ADDRESSES_MAX: Final = 1_024
"""The number of addresses whose last refusal is remembered; the oldest makes room."""

_MEANING: Final = {
    Refusal.OTHER_SECRET: "this node has none of the cluster's secrets",
    Refusal.OTHER_CLUSTER: "the member belongs to a cluster with a different name",
    Refusal.SEPARATE: (
        "the member belongs to a separate cluster with the same name, and the two do not merge; to"
        " move a node to the other cluster, move its data_dir away"
    ),
    Refusal.NAME_TAKEN: "a live member at another address has this node's name",
    Refusal.OTHER_VERSION: "the member speaks no protocol version that this node speaks",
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
        if reason not in _MEANING or self._logged.get(address) is reason:
            return
        keep_newest(self._logged, address, reason, REFUSING_ADDRESSES_MAX)
        _log.error(
            "a member refused this node; retrying",
            member=str(address),
            reason=reason.value,
            meaning=_MEANING[reason],
            **_detail_field(detail),
        )

    def admitted_by(self, address: Address) -> None:
        """Note that a handshake succeeded, so that a later refusal by `address` is logged."""
        self._logged.pop(address, None)

    def refused(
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
        if reason not in _MEANING or not self._throttle.due(now, reason):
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
