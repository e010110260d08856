"""The earlier processes of this node, which still serve connections that could not move.

After an upgrade, the old processes stay until those connections end, but are no longer in the
cluster. So the current process acts for them, over a control channel to each. It keeps the pins of
their sessions alive, claims new pins for them, counts their connections at listeners and backends,
checks their clients against the current access rules, tells them when to end, and kills those that
do not. The messages are in `meshlb.workers.upgrade.control_channel`.

Decision: docs/adr/0053-connections-that-cannot-move-stay.md.
"""

import contextlib
import itertools
import math
import os
import signal
import socket
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, Final

import structlog
import trio

from meshlb.bounded import keep_newest
from meshlb.core.load.rebalancing import ConnectionKind
from meshlb.core.pins.pin import LIFETIME_S_MAX
from meshlb.counters import ListenerCounters, QueueCounters, WorkerCounters, total
from meshlb.errors import HandOverError
from meshlb.hooks import Notification
from meshlb.model import BackendName, PoolName, SessionKey, StreamAction
from meshlb.net.containment import Contained, run_once
from meshlb.net.fd_passing import FdChannel, FdMessage
from meshlb.proxy.admission.access_policy import ClientCredentials
from meshlb.proxy.context.pins_during_upgrade import PinQuery
from meshlb.proxy.data_plane.cutting_off import CutOffServer
from meshlb.proxy.data_plane.start_reload_drain import DataPlane
from meshlb.proxy.logs.request_counts import without_removed_backends
from meshlb.proxy.upgrade.staying_connections import (
    BackendRef,
    Fingerprints,
    LoginTerms,
    decide_access,
)
from meshlb.tunnel.room_register import RoomBackend, RoomReport
from meshlb.upstream.backend import Backend
from meshlb.version import is_too_old
from meshlb.wire.topics import PayloadCodec, pack
from meshlb.workers.upgrade.control_channel import ControlChannel
from meshlb.workers.upgrade.pin_queries import answer_queries, unpack_queries

PROCESSES_MAX: Final = 512
"""The most earlier processes; beyond that, the oldest ones have to end their connections.

It is enough for two upgrades with the highest number of workers.
"""

CHECK_EVERY_S: Final = 0.25
"""How often `linger_timeout` is checked, and whether the logins of clients are still valid."""

POLL_S: Final = 0.01

ANSWERS_MAX: Final = 8
"""How many answers of a process are kept; a late answer must not replace one that is awaited."""

ANSWER_S_MAX: Final = 2.0
"""How long an earlier process may take to read a message, or may exceed a query's time-out."""

EXIT_FRACTION: Final = 0.1
"""The fraction of a stop's time-out that is reserved for an earlier process to exit."""

EXIT_S_MAX: Final = 5.0
"""How long an earlier process may outlast `shutdown_timeout` while the node runs.

After that it is assumed to hang, and is killed.
"""

PINS_PER_BATCH_MAX: Final = 256
"""The most pins that are renewed before other tasks may run."""

_ROOM_REPORT_CODEC: Final = PayloadCodec(RoomReport)

_PART: Final = "earlier processes"
"""The name under which a bug in this module is reported."""

log = structlog.get_logger()


class EarlierProcessRecord:
    """One earlier process, as it has reported itself.

    Attributes:
        pid: its process id; 0 before its first message.
        version: the release of its program.
        replaced_at: when it was replaced, in seconds of the monotonic clock.
        listeners: for each listener, the number of its clients and the number of its tunnels.
        websockets: the number of its WebSockets.
        tunnels_of: the same for its other tunnels, by `ConnectionKind`.
        backends: the number of its requests and tunnels at each backend.
        tunnels: the number of its tunnels, by `pool/backend`.
        waiting: the number of its requests in the queue of each backend, by `pool/backend`.
        logins: for its clients that are logged in on their connection (NTLM, Negotiate), the
            settings and the backend that must stay the same if they are to send more requests.
        answers: whether it has reported busy in each of its latest answers, by the query's number.
        long_lived_clients: its tunnels and long requests by local address, as of its last answer.
        needs_review: whether its clients have to be checked again, because a slow password check
            has failed since the last access decisions were sent to it.
        exit_deadline: when it must have exited, on the monotonic clock; infinite until it is told
            to end.
    """

    def __init__(self, channel: ControlChannel) -> None:
        self.channel = channel
        self.pid = 0
        self.version = ""
        self.replaced_at = time.monotonic()
        self.listeners: dict[str, tuple[int, int]] = {}
        self.websockets = 0
        self.tunnels_of = Counter[str]()
        self.backends: dict[BackendRef, int] = {}
        self.tunnels: dict[str, int] = {}
        self.waiting: dict[str, int] = {}
        self.logins: list[LoginTerms] = []
        self.answers: dict[int, bool] = {}
        self.long_lived_clients: dict[str, int] = {}
        self.exit_deadline = math.inf
        self.needs_review = False

    @property
    def connections(self) -> int:
        """The number of its clients and tunnels."""
        return sum(map(sum, self.listeners.values()))

    @property
    def is_stopping(self) -> bool:
        """Whether it was told to end."""
        return self.exit_deadline < math.inf

    def update_connections(self, payload: Mapping[str, Any]) -> None:
        """Store the payload of the message `holding`, which lists the process's connections."""
        self.listeners = {
            str(name): (int(clients), int(tunnels))
            for name, (clients, tunnels) in payload["listeners"].items()
        }
        self.websockets = int(payload.get("websockets", 0))
        self.tunnels_of = Counter(
            {str(kind): int(count) for kind, count in payload.get("kinds", {}).items()}
        )
        self.backends = {
            _backend_ref(backend): int(count) for backend, count in payload["backends"]
        }
        self.tunnels = {
            str(label): int(count) for label, count in payload.get("tunnels", {}).items()
        }
        self.waiting = {
            str(label): int(count) for label, count in payload.get("waiting", {}).items()
        }
        self.logins = [
            LoginTerms(listener, fingerprint, _backend_ref(backend))
            for listener, fingerprint, backend in payload["logins"]
        ]

    def revoke_access_decisions(self) -> None:
        """Make the process ask again soon whether the access rules admit its clients."""
        self.needs_review = True

    def close_rooms(self, room_backends: Sequence[RoomBackend]) -> None:
        """Tell the process to close its connections of these rooms (shared sessions)."""
        if self.channel.has_capacity:  # The queue of a process that hangs fills up.
            self.channel.put("close_rooms", places=room_backends)

    def stop(self, within_s: float) -> None:
        """Tell the process to end its connections."""
        self.exit_deadline = min(self.exit_deadline, time.monotonic() + within_s + EXIT_S_MAX)
        self.channel.put("stop", within_s=within_s)

    async def send_hello_for(self, sock: socket.socket) -> None:
        """Write a `hello` on the process's behalf into `sock`, as a hung one would send none."""
        payload = {
            "pid": self.pid,
            "version": self.version,
            "age_s": time.monotonic() - self.replaced_at,
        }
        channel = FdChannel(sock.dup())
        with contextlib.closing(channel), contextlib.suppress(HandOverError):
            await channel.send(FdMessage("hello", payload))


def _backend_ref(packed: Sequence[Any]) -> BackendRef:
    pool, name, address = map(str, packed)
    return BackendRef(PoolName(pool), BackendName(name), address)


class EarlierProcesses:
    """All earlier processes of this node.

    Attributes:
        all: the earlier processes that have not ended.
        has_had_any: whether there ever was an earlier process.
        watched_pid: the process that the supervisor watches in place of this one; 0 if none.
        on_connections: called with their number of connections at each listener, when it changes.
        on_rooms: called with their reports on the connections of rooms (shared sessions).
    """

    def __init__(self, plane: DataPlane) -> None:
        """Store `plane`, the data plane of this process; `run` has to come before `adopt`."""
        self._plane = plane
        self.all: list[EarlierProcessRecord] = []
        self.on_connections: Notification[dict[str, int]] = Notification()
        self.on_rooms: Notification[EarlierProcessRecord, RoomReport] = Notification()
        self.has_had_any = False
        self.watched_pid = 0
        self._connections: dict[str, int] = {}
        """The connections at each listener, as last passed to `on_connections`."""
        self._added_to_backends: Counter[Backend] = Counter()
        """How many connections `_update_connection_counts` has added to each backend for the
        earlier processes.
        """
        self._reported_counters = WorkerCounters()
        """The sum of the counters that earlier processes have reported, including ended ones."""
        self._fingerprints = Fingerprints()
        """Digests of the listeners' settings, which show whether those of a login have changed."""
        self._query_numbers = itertools.count()
        self._nursery: trio.Nursery | None = None
        self._has_processes = trio.Event()

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Serve the earlier processes until cancelled."""
        async with trio.open_nursery() as self._nursery:
            task_status.started()
            while True:
                await self._has_processes.wait()
                await trio.sleep(CHECK_EVERY_S)
                with Contained(_PART):
                    self._check_processes()
                if not self.all:
                    self._has_processes = trio.Event()

    def adopt(self, sock: socket.socket) -> None:
        """Take ownership of `sock`, the control channel to an earlier process, and serve it."""
        assert self._nursery is not None
        process = EarlierProcessRecord(ControlChannel(sock))
        self.all.append(process)
        self.has_had_any = True
        # Access is checked again when a certificate expires, and after new blocks. A backend is
        # "cut off" when a failover forbids all connections to it.
        self._plane.access_review.on_certificate_expiry.subscribe(self._recheck_access)
        self._plane.block_review.on_review.subscribe(self._recheck_access)
        self._plane.cut_offs.on_cut_off.subscribe(self._cut_off)
        self._has_processes.set()
        # `review` makes the process ask whether the access rules admit its clients.
        # The first message also promises that this process answers queries about pins.
        process.channel.put("review", answers_questions=True)
        self._nursery.start_soon(run_once, _PART, self._serve, process)

    async def _serve(self, process: EarlierProcessRecord) -> None:
        """Handle the messages of `process` until its channel closes, and then forget it."""
        await run_once(_PART, process.channel.run, partial(self._handle, process))
        self.all.remove(process)
        # An empty first report withdraws all that the process has reported.
        self.on_rooms.notify(process, RoomReport(is_first=True, rows=()))
        self._update_connection_counts()

    async def _handle(self, process: EarlierProcessRecord, message: FdMessage) -> None:
        message.close()  # None of these messages needs its sockets.
        payload = message.payload
        match message.what:
            case "hello":
                process.pid = int(payload["pid"])
                process.version = str(payload["version"])
                process.replaced_at = time.monotonic() - float(payload["age_s"])
            case "holding":  # The connections that it has now.
                process.update_connections(payload)
                self._update_connection_counts()
            case "counted":  # By how much its counters have grown.
                self._reported_counters.retire(WorkerCounters.unpack_known(payload["counts"]))
            case "sessions":  # The pins that its connections still use.
                rule_label = str(payload.get("rule", ""))
                for number, (key, ttl_s) in enumerate(payload["keys"], 1):
                    self._renew(SessionKey(key), rule_label, min(float(ttl_s), LIFETIME_S_MAX))
                    if number % PINS_PER_BATCH_MAX == 0:
                        await trio.lowlevel.checkpoint()
            case "rooms":
                report = payload["is_first"], payload["rows"], payload.get("writing", ())
                # Packing and unpacking the report makes the codec check its types.
                self.on_rooms.notify(process, _ROOM_REPORT_CODEC.unpack(pack(report)))
            case "questions":  # Its claims and look-ups of pins.
                assert self._nursery is not None
                queries = unpack_queries(payload["questions"])
                self._nursery.start_soon(
                    run_once, _PART, self._answer_pin_queries, process, queries
                )
            case "judge":  # It asks whether the current access rules admit its clients.
                admissions = payload["admissions"]
                # Releases up to 0.10.0 do not say who has sent the PROXY header.
                senders = payload.get("senders") or [b""] * len(admissions)
                access_decisions = [
                    decide_access(
                        self._plane,
                        listener,
                        ClientCredentials.unpack(packed)._replace(sender=sender),
                        process.revoke_access_decisions,
                    )
                    for (listener, packed), sender in zip(admissions, senders, strict=True)
                ]
                process.channel.put("verdicts", verdicts=access_decisions)
            case "answer":  # The reply to `ask`.
                number = int(payload["number"])
                keep_newest(process.answers, number, bool(payload["is_busy"]), ANSWERS_MAX)
                process.long_lived_clients = payload.get("lasting", process.long_lived_clients)

    def _renew(self, key: SessionKey, rule_label: str, ttl_s: float) -> None:
        """Renew the pins of a session in an earlier process, which has missed any later reload."""
        table = self._plane.stick_table
        tunnels = self._plane.tunnels
        if (pin := table.look_up(key, table.now())) is not None:
            ttl_s = tunnels.ttl_in_force_s(pin.pool, rule_label, ttl_s)
        tunnels.renew_pins(key, ttl_s)

    async def _answer_pin_queries(
        self, process: EarlierProcessRecord, queries: dict[int, PinQuery]
    ) -> None:
        await self._plane.accepting.wait()  # Before that, the table may not be in sync.
        # A process that finds no pin claims one, and so gets the refusal of a fenced node.
        hidden_pools = (
            {name for name, pool in self._plane.pools.items() if pool.has_rooms}
            if self._plane.are_rooms_fenced
            else ()
        )
        answers = await answer_queries(self._plane.stick_table, queries, hidden_pools)
        process.channel.put("pins", answers=answers)

    def _check_processes(self) -> None:
        """Enforce the time limits of the earlier processes, and the validity of their logins."""
        node_settings = self._plane.settings.node
        for process in self.all:
            if time.monotonic() >= process.exit_deadline:
                self._kill(process)
            elif process.needs_review:
                process.needs_review = False
                process.channel.put("review")

        # The newest come first, so that the oldest are the ones beyond `PROCESSES_MAX`.
        lingering = sorted(
            (process for process in self.all if not process.is_stopping),
            key=lambda process: -process.replaced_at,
        )
        for rank, process in enumerate(lingering):
            age_s = time.monotonic() - process.replaced_at
            reason = ""
            if is_too_old(process.version):
                reason = "its release is too old"
            elif age_s >= node_settings.linger_timeout_s:
                reason = "linger_timeout has passed"
            elif rank >= PROCESSES_MAX:
                reason = "there are too many"
            # Wait for its `hello`, which has its PID and age, but not forever: it may never come.
            if reason and (process.pid or age_s >= EXIT_S_MAX):
                log.warning(
                    "closing the connections of an earlier process",
                    pid=process.pid,
                    connections=process.connections,
                    reason=reason,
                )
                process.stop(node_settings.shutdown_timeout_s)
            invalid_logins = [
                login
                for login in process.logins
                if not login.still_hold_in(self._plane, self._fingerprints)
            ]
            if invalid_logins and process.channel.is_flushed:
                process.channel.put("dismiss", logins=invalid_logins)

        self._update_connection_counts()  # Backends may have been discovered.
        for backend in self._added_to_backends:
            # Repeat the command to reset connections: a process may have missed it, or may still
            # have been connecting.
            if backend.is_cut_off:
                self._cut_off(CutOffServer.of(backend), is_repeated=True)

    def _kill(self, process: EarlierProcessRecord) -> None:
        """Get rid of a process that was told to end and has not."""
        fields = {"pid": process.pid, "connections": process.connections}
        # The supervisor would take the end of the process that it watches for the end of the node.
        if process.pid in (0, self.watched_pid):
            reason = "the supervisor watches it" if process.pid else "its process id is unknown"
            log.error("earlier process hangs and cannot be killed", reason=reason, **fields)
        else:
            log.warning("earlier process did not exit in time; killing it", **fields)
            # The PID cannot have been reused: if the process had exited, its channel would have
            # closed.
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.kill(process.pid, signal.SIGKILL)
        process.channel.close()

    # Counting

    def _update_connection_counts(self) -> None:
        """Add the connections of earlier processes to the counts of backends and listeners."""
        at_backends: Counter[Backend] = Counter()
        at_listeners: Counter[str] = Counter()
        for process in self.all:
            at_listeners.update(
                {
                    name: sum(clients_and_tunnels)
                    for name, clients_and_tunnels in process.listeners.items()
                }
            )
            for ref, count in process.backends.items():
                if (backend := ref.find(self._plane)) is not None:
                    at_backends[backend] += count

        # Apply only the difference from the last call, one connection at a time.
        for backend in (at_backends - self._added_to_backends).elements():
            backend.enter()
        for backend in (self._added_to_backends - at_backends).elements():
            backend.leave()
        self._added_to_backends = at_backends

        if at_listeners != self._connections:
            self._connections = dict(at_listeners)
            self.on_connections.notify(self._connections)

    def reported_counters(self) -> WorkerCounters:
        """Return the earlier processes' counters for listeners and backends that still exist."""
        self._plane.stats.forget_removed(self._reported_counters.proxy)
        return total([self._reported_counters])  # A copy, which the caller may change.

    def counters(self) -> WorkerCounters:
        """Return `reported_counters`, plus the connections that earlier processes have open."""
        counters = self.reported_counters()
        for process in self.all:
            counters.websockets += process.websockets
            counters.tunnels_of += process.tunnels_of
            for name, (clients, tunnels) in process.listeners.items():
                listener = counters.proxy.listeners.setdefault(name, ListenerCounters())
                listener.connections += clients
                listener.tunnels += tunnels
                counters.tunnels += tunnels
            for backend_label, count in without_removed_backends(
                process.waiting, self._plane.pools
            ).items():
                counters.proxy.queues.setdefault(backend_label, QueueCounters()).waiting += count
        return counters

    # Commands

    def follow_settings(self) -> None:
        """Apply new settings of the data plane to the connections of earlier processes."""
        self._update_connection_counts()
        if self._connections:
            self.on_connections.notify(self._connections)  # There may be new listeners.
        self._recheck_access()

    def _recheck_access(self) -> None:
        """Make all earlier processes ask again whether the access rules admit their clients."""
        for process in self.all:
            process.channel.put("review")

    def close_surplus(
        self, process: EarlierProcessRecord, count: int, kind: ConnectionKind
    ) -> None:
        """Make `process` close `count` tunnels of this kind, for a rebalance.

        The command lists the backends that still serve, because the process cannot know that
        itself.
        """
        resolved = ((ref, ref.find(self._plane)) for ref in process.backends)
        serving_backends = [ref for ref, backend in resolved if backend and backend.accepts_pinned]
        if process.channel.is_flushed:
            # The key "websockets" holds the count for every kind.
            process.channel.put(
                "surplus", websockets=count, kind=kind.value, backends=serving_backends
            )

    def close_tunnels(
        self,
        backend: BackendRef,
        upto: int,
        keys: tuple[SessionKey, ...] = (),
        *,
        streams: StreamAction = StreamAction.END,
    ) -> None:
        """Make earlier processes close tunnels to a backend.

        Each session key maps to a position from 0 to 65,535. A tunnel is closed if its position is
        below `upto`, or if its key is in `keys`. `streams` applies to their HTTP requests.
        """
        for process in self.all:
            # Only a process that hangs is skipped. Commands for several pools or backends come in a
            # row, so the previous one may still be in the queue.
            if not process.channel.has_capacity:
                continue
            if streams is StreamAction.KEEP:
                process.channel.put(
                    "close_only_tunnels",
                    backend=backend,
                    upto=upto,
                    keys=keys,
                    streams=streams.value,
                )
            else:
                process.channel.put(
                    "close", backend=backend, upto=upto, keys=keys, streams=streams.value
                )

    def _cut_off(self, server: CutOffServer, *, is_repeated: bool = False) -> None:
        """Make earlier processes reset their connections to `server`."""
        ref = server.pool, server.name, server.address
        for process in self.all:
            # A repetition is not queued behind messages that the process has yet to read.
            if process.channel.is_flushed or not is_repeated:
                process.channel.put("cut_off", backend=ref, ips=server.ips)

    async def ask(self, what: str, *, timeout_s: float, **payload: Any) -> bool:
        """Send the query `what` to all earlier processes; return whether any answers "busy"."""
        number = next(self._query_numbers)
        recipients = list(self.all)
        for process in recipients:
            process.channel.put(what, number=number, **payload)
        await _poll_until(
            lambda: all(
                number in recipient.answers or recipient not in self.all for recipient in recipients
            ),
            timeout_s=timeout_s + ANSWER_S_MAX,
        )
        return any(process.answers.get(number) for process in recipients)

    async def stop(self, *, timeout_s: float) -> None:
        """Make earlier processes close their connections, and kill those left on time-out."""
        for process in self.all:
            process.stop(timeout_s * (1 - EXIT_FRACTION))
        await _poll_until(lambda: not self.all, timeout_s=timeout_s + ANSWER_S_MAX)
        for process in self.all:
            self._kill(process)

    async def next_control_sockets(self) -> list[socket.socket]:
        """Return a new control channel to each earlier process, for the process that takes over.

        The earlier processes switch to these channels when `release` closes the present ones.
        """
        sockets = []
        for process in list(self.all):
            ours, theirs = socket.socketpair()
            await process.send_hello_for(theirs)
            process.channel.put("next", theirs)
            sockets.append(ours)
        await _poll_until(
            lambda: all(p.channel.is_flushed for p in self.all), timeout_s=ANSWER_S_MAX
        )
        return sockets

    async def release(self) -> None:
        """Close all channels, as another process has taken over the node."""
        self.on_connections.unsubscribe()
        for process in self.all:
            process.channel.close()
        await _poll_until(lambda: not self.all, timeout_s=ANSWER_S_MAX)


async def _poll_until(condition: Callable[[], bool], *, timeout_s: float) -> None:
    with trio.move_on_after(timeout_s):
        while not condition():  # noqa: ASYNC110 - it depends on many processes
            await trio.sleep(POLL_S)
