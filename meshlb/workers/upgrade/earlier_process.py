"""Keeps an old process running after an upgrade, for the connections that it cannot hand over.

For example, a WebSocket over TLS cannot move. Its worker (or the main process, if there were no
workers) stays as an "earlier process", which has no listening sockets and no store, and is not a
member of the cluster. It reports its connections to the node's current process, and asks that
process for pins and access decisions; `control_channel` lists the messages. The reports begin when
it stops accepting clients, while the upgrade may still fail.

`pause` starts `run`, which reports during the handover. If the upgrade fails, the caller then calls
`cancel`. Otherwise it calls `linger`, after which `_serve_remaining_connections` runs until the
last connection has ended.

Decision: docs/adr/0053-connections-that-cannot-move-stay.md.
"""

import math
import os
import socket
import time
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, Final

import structlog
import trio

from meshlb import __version__
from meshlb.core.load.rebalancing import ConnectionKind
from meshlb.counters import WorkerCounters, growth
from meshlb.logs.bugs import bugs
from meshlb.model import SessionKey, StreamAction
from meshlb.net.containment import Contained, keep_running, run_once
from meshlb.net.fd_passing import FdMessage
from meshlb.net.memory import release_free_memory
from meshlb.proxy.admission.access_policy import ClientCredentials
from meshlb.proxy.data_plane import address_draining
from meshlb.proxy.data_plane.cutting_off import CutOffServer
from meshlb.proxy.data_plane.start_reload_drain import DataPlane
from meshlb.proxy.upgrade import handover
from meshlb.proxy.upgrade.staying_connections import BackendRef, LoginTerms, StayingConnections
from meshlb.tunnel.registry import renewal_interval_s
from meshlb.tunnel.room_register import RoomBackend
from meshlb.workers.upgrade.control_channel import BUG_LABEL, ControlChannel
from meshlb.workers.upgrade.pin_queries import deliver_answers, pack_queries

REPORT_EVERY_S: Final = 0.25
"""How often changes are reported."""

SESSIONS_PER_MESSAGE_MAX: Final = 4_096
"""The most keys in one message, which keeps it far below `fd_passing.MESSAGE_BYTES_MAX`."""

ORPHAN_DRAIN_S: Final = 1.0
"""The drain time once the node's current process has exited. It is short, because no change of
access rules would reach clients any more, and a supervisor such as systemd may be waiting for this
process before it starts the node again.
"""

FLUSH_S_MAX: Final = 1.0
"""How long the last report may take."""

FLUSH_POLL_S: Final = 0.002

FREE_MEMORY_DELAY_S: Final = 1.0
"""The delay before unused memory is returned to the kernel, so that the new process gets the CPU
first.
"""

log = structlog.get_logger()


def pause(
    plane: DataPlane,
    control_socket: socket.socket | None,
    counters: Callable[[], WorkerCounters],
    nursery: trio.Nursery,
) -> EarlierProcess | None:
    """Pause `plane` for an upgrade, and begin to report to the next process.

    Args:
        plane: the data plane of this process.
        control_socket: the socket to the next process; None if that offers none.
        counters: returns what this process has counted since its start.
        nursery: runs the reports.

    Returns:
        The object that reports; None without a `control_socket`.
    """
    handover.pause(plane)
    if control_socket is None:
        # No process will answer stick-table queries, so claims are refused and look-ups find
        # nothing.
        plane.stick_table.resubmit_pending(nobody_answers=True)
        return None
    earlier = EarlierProcess(plane, control_socket, counters)
    nursery.start_soon(earlier.run)
    return earlier


class EarlierProcess:
    """Serves and reports the connections that remain in a data plane paused for an upgrade."""

    def __init__(
        self,
        plane: DataPlane,
        control_socket: socket.socket,
        counters: Callable[[], WorkerCounters],
    ) -> None:
        """Take ownership of `control_socket`; the arguments are as for `pause`."""
        self._plane = plane  # The caller runs it.
        self._counters = counters
        self._staying = StayingConnections(plane)
        """The connections that stay in this process, with the access decisions on their clients."""
        self._channel = ControlChannel(control_socket)
        self._next_socket: socket.socket | None = None
        """The control channel to use once the present one closes, after a further upgrade."""
        self._handover_complete = trio.Event()
        self._has_ended = trio.Event()
        self._lingering_since = math.inf
        """When the handover was completed with connections left; infinite until then."""
        self._paused_at = time.monotonic()
        self._reported_counts: dict[str, Any] | None = None
        """The packed counters at the last report, from which the next report counts their growth.
        """
        self._reported_connections: dict[str, Any] | None = None
        """The last report of open connections; None forces a new one."""
        self._has_received_review = False
        """Whether a `review` message has arrived on the present channel."""
        self._report_sessions_at = -math.inf
        self._pending_access_checks: deque[list[tuple[str, ClientCredentials]]] = deque()
        """The batches of (listener, credentials) that wait for the current process's decisions. A
        client's credentials are what access rules know about it.
        """
        self._needs_client_review = False
        """Whether new decisions may affect open connections, so that these have to be checked."""
        self._cancel_scope = trio.CancelScope()
        self._stop_requested = trio.Event()
        self._drain_timeout_s = 0.0

    def stop(self, within_s: float) -> None:
        """Drain all connections within `within_s`, as in a graceful shutdown."""
        # If the drain is already running, a second request can only bring the end forward.
        if self._stop_requested.is_set():
            self._cancel_scope.deadline = min(
                self._cancel_scope.deadline, trio.current_time() + within_s
            )
        self._drain_timeout_s = within_s
        self._stop_requested.set()

    def cancel(self) -> None:
        """Stop reporting, as the upgrade has failed."""
        self._channel.close()
        self._cancel_scope.cancel()

    async def linger(self) -> None:
        """Note that the handover is complete, and wait until `run` has ended."""
        self._handover_complete.set()
        await self._has_ended.wait()

    async def run(self) -> None:
        """Return once the handover is complete and no connection is left, or after `cancel`."""
        with self._cancel_scope:
            async with trio.open_nursery() as self._nursery:
                self._nursery.start_soon(self._receive_messages)
                self._nursery.start_soon(keep_running, BUG_LABEL, self._forward_pin_queries)
                await self._report_handover()
                if handover.is_empty(self._plane):
                    await self._send_final_report()
                    self._channel.close()
                else:
                    await self._serve_remaining_connections()
                self._cancel_scope.cancel()
        if self._lingering_since < math.inf:  # This process has stayed on for some connections.
            log.info("earlier process exiting", pid=os.getpid())
        self._has_ended.set()

    async def _report_handover(self) -> None:
        """Report the connections that have not moved yet, until the handover is complete."""
        self._report_counters()
        while not self._handover_complete.is_set():
            # After the first report, skip reports while the channel is busy, so that they do not
            # pile up.
            if self._channel.is_flushed or self._reported_connections is None:
                with Contained(BUG_LABEL):
                    self._report_connections(logins=[])
            with trio.move_on_after(handover.POLL_S):
                await self._handover_complete.wait()

    async def _serve_remaining_connections(self) -> None:
        """Serve and report the connections that could not move, until the last one has ended."""
        log.info(
            "upgrade: this process keeps the connections that cannot move",
            pid=os.getpid(),
            connections=handover.count_connections(self._plane),
        )
        self._lingering_since = trio.current_time()
        # Stop listening and probing; from now on the current process checks access.
        self._staying.stand_down()
        self._staying.forget_access_decisions()
        self._send_hello()
        self._nursery.start_soon(self._drain_on_stop)
        self._nursery.start_soon(run_once, BUG_LABEL, _give_memory_back)
        while not handover.is_empty(self._plane):
            with Contained(BUG_LABEL):
                # Close HTTP connections after their requests, except those with NTLM-style logins.
                self._staying.drain_connections()
            self._report()
            with trio.move_on_after(REPORT_EVERY_S):
                await self._plane.clients.wait_empty()
        await self._send_final_report()

    async def _send_final_report(self) -> None:
        self._report_counters()
        self._report_touches()
        self._report_bugs()
        with trio.move_on_after(FLUSH_S_MAX):
            while True:
                await trio.sleep(handover.POLL_S)
                if self._channel.is_flushed:
                    return

    async def _forward_pin_queries(self) -> None:
        """Send the stick-table claims and look-ups of requests to the current process.

        The next message waits until the channel is flushed, so queries are batched if that process
        is slow.
        """
        while True:
            queries = await self._plane.stick_table.take_queries()
            self._channel.put("questions", questions=pack_queries(queries))
            await trio.lowlevel.checkpoint()
            while not self._channel.is_flushed:  # noqa: ASYNC110 - the channel has no event for it
                await trio.sleep(FLUSH_POLL_S)

    async def _drain_on_stop(self) -> None:
        await self._stop_requested.wait()
        await self._plane.drain(timeout_s=self._drain_timeout_s)

    async def _receive_messages(self) -> None:
        """Handle messages from the node's current process, switching sockets at each upgrade."""
        while True:
            # A stopping node waits for this socket to close; then systemd kills whatever is left.
            await self._channel.run(self._handle, until_exit=True)
            await self._handover_complete.wait()
            if self._next_socket is None:
                break
            # A further upgrade has replaced the current process, so start over with its successor.
            self._channel = ControlChannel(self._next_socket)
            self._next_socket = None
            self._has_received_review = False
            self._send_hello()
            self._plane.stick_table.resubmit_pending()

        # No process answers stick-table queries any more, so fail those that are waiting.
        self._plane.stick_table.resubmit_pending(nobody_answers=True)
        log.warning("earlier process lost its node; closing its connections", pid=os.getpid())
        self.stop(ORPHAN_DRAIN_S)

    # Reports

    def _send_hello(self) -> None:
        """Introduce this process to the current one, and report everything from scratch."""
        age_s = trio.current_time() - self._lingering_since
        self._channel.put("hello", pid=os.getpid(), version=__version__, age_s=age_s)
        self._reported_connections = None
        self._report_sessions_at = -math.inf
        self._pending_access_checks.clear()
        self._plane.tunnels.rooms.start_over()
        self._report()

    def _report(self) -> None:
        # After the first report, skip reports while the channel is busy: they must not pile up.
        if self._channel.is_flushed or self._reported_connections is None:
            # Access control depends on this report and on `_request_access_checks`. So they are not
            # `Contained`: their failure ends the process.
            self._report_connections(logins=list(self._staying.logged_in_clients()))
            self._report_counters()
            with Contained(BUG_LABEL):
                if trio.current_time() >= self._report_sessions_at:
                    self._report_sessions()
            self._report_touches()
            self._report_bugs()
            self._request_access_checks()

    def _report_bugs(self) -> None:
        for part, error, frames, times, last_at in bugs.take():
            if last_at >= self._paused_at:  # Bugs from before an upgrade are not carried over.
                self._channel.put("bug", part=part, error=error, frames=frames, times=times)

    def _report_connections(self, *, logins: list[LoginTerms]) -> None:
        """Report the open connections if they have changed, and the changes of their rooms."""
        listeners = self._staying.connection_counts()
        backends = self._staying.backend_usage()
        # `holding` lists the connections that this process still has. `kinds` counts the tunnels
        # other than WebSockets.
        holding: dict[str, Any] = {"listeners": listeners, "backends": backends, "logins": logins}
        holding["waiting"] = self._staying.queue_lengths()
        holding["websockets"] = self._plane.tunnels.websockets
        holding["kinds"] = self._plane.surplus_closing.counts()
        holding["tunnels"] = self._plane.tunnels.counts(self._plane.pools.values())
        if holding != self._reported_connections:
            self._reported_connections = holding
            self._channel.put("holding", **holding)
        for report in self._plane.tunnels.rooms.take_reports():
            self._channel.put("rooms", **report._asdict())

    def _report_counters(self) -> None:
        with Contained(BUG_LABEL):
            before = self._reported_counts
            self._reported_counts = self._counters().pack()
            if before != self._reported_counts:
                self._channel.put("counted", counts=growth(before, self._reported_counts))

    def _report_sessions(self) -> None:
        """Report the session keys in use, and schedule the next report before their pins expire."""
        sessions = self._staying.sessions_in_use()
        keys_by_rule: dict[str, list[tuple[SessionKey, float]]] = {}
        for key, (ttl_s, rule_label) in sessions.items():
            keys_by_rule.setdefault(rule_label, []).append((key, ttl_s))
        for rule_label, keys in keys_by_rule.items():
            self._send_sessions(keys, rule_label)
        shortest_ttl_s = min((ttl_s for ttl_s, _ in sessions.values()), default=math.inf)
        self._report_sessions_at = trio.current_time() + renewal_interval_s(shortest_ttl_s)

    def _report_touches(self) -> None:
        """Report the session keys that were used since the last report, such as by requests."""
        with Contained(BUG_LABEL):
            self._send_sessions(list(self._plane.stick_table.take_touches().items()), "")

    def _send_sessions(self, keys: list[tuple[SessionKey, float]], rule_label: str) -> None:
        """Have the current process renew these keys, each with its ttl."""
        for start in range(0, len(keys), SESSIONS_PER_MESSAGE_MAX):
            batch = keys[start : start + SESSIONS_PER_MESSAGE_MAX]
            self._channel.put("sessions", keys=batch, rule=rule_label)

    def _request_access_checks(self) -> None:
        """Have the current process check the next batch of clients against its access rules.

        Once no client is left to check, disconnect those that were refused.
        """
        if self._pending_access_checks:
            return  # The previous batch is still unanswered.
        if queries := self._staying.take_queries():
            self._pending_access_checks.append(queries)
            self._channel.put(
                "judge",
                admissions=[(listener, credentials.pack()) for listener, credentials in queries],
                senders=[credentials.sender for _, credentials in queries],
            )
        elif self._needs_client_review:
            self._needs_client_review = False
            self._staying.review()

    # Commands from the current process

    async def _handle(self, message: FdMessage) -> None:
        payload = message.payload
        match message.what:
            case "review":
                # The first `review` on a channel says whether the current process answers
                # stick-table queries. If it does not, fail them.
                if not (self._has_received_review or payload.get("answers_questions")):
                    self._plane.stick_table.resubmit_pending(nobody_answers=True)
                self._has_received_review = True
                self._staying.forget_access_decisions()
                self._request_access_checks()
            case "pins":
                deliver_answers(self._plane.stick_table, payload["answers"])
            case "verdicts":
                self._note_access_decisions(payload["verdicts"])
            case "dismiss":  # Clients with these NTLM-style logins may send no further request.
                logins = self._staying.logged_in_clients()
                for listener, fingerprint, ref in payload["logins"]:
                    login = LoginTerms(listener, fingerprint, BackendRef(*ref))
                    for client in logins.get(login, ()):
                        client.dismiss()
            case "long":  # Whether a long request is under way at some local addresses.
                self._nursery.start_soon(run_once, BUG_LABEL, self._report_long_requests, payload)
            case "leave":  # The connections at some local addresses have to end.
                self._nursery.start_soon(run_once, BUG_LABEL, self._drain_or_cut_addresses, payload)
            case "surplus":  # A rebalance. The key `websockets` is the count for any kind.
                refs = (BackendRef(*ref) for ref in payload["backends"])
                backends = {ref.find(self._plane) for ref in refs}
                kind = ConnectionKind(payload.get("kind", ConnectionKind.WEBSOCKETS))
                self._plane.surplus_closing.close(
                    payload["websockets"], kind, is_serving=backends.__contains__
                )
            case "close" | "close_only_tunnels":  # A drain; `upto` says how far it has got.
                if (backend := BackendRef(*payload["backend"]).find(self._plane)) is not None:
                    keys = frozenset(payload.get("keys", ()))
                    streams = StreamAction(payload.get("streams", StreamAction.END))
                    self._plane.backend_closing.close(backend, payload["upto"], keys, streams)
            case "close_rooms":
                self._plane.room_connections.close_rooms(map(RoomBackend._make, payload["places"]))
            case "cut_off":
                self._cut_off(BackendRef(*payload["backend"]), tuple(payload["ips"]))
            case "stop":
                self.stop(payload["within_s"])
            case "next":  # Another upgrade has begun.
                if self._next_socket is not None:
                    self._next_socket.close()  # The upgrade before it has failed.
                (self._next_socket,) = message.sockets
            case _:
                message.close()  # It may be from a later release, and is ignored.

    def _cut_off(self, ref: BackendRef, ips: tuple[str, ...]) -> None:
        """Reset all connections to these IP addresses of a backend."""
        backend = ref.find(self._plane)
        if backend is not None and self._handover_complete.is_set():
            # Clients that are queued for the backend must not take the connection slots that become
            # free.
            self._plane.pools[ref.pool].on_state.unsubscribe()
            backend.set_cut_off(ips)
        name = None if backend is None else backend.name
        self._plane.cut_offs.reset_connections(CutOffServer(ref.pool, name, ref.address, ips))

    def _note_access_decisions(self, access_decisions: Sequence[Sequence[Any]]) -> None:
        """Store the current process's decisions on the oldest batch of clients; ask for more."""
        for (listener, credentials), access_decision in zip(
            self._pending_access_checks.popleft(), access_decisions, strict=True
        ):
            self._staying.note_access_decision(listener, credentials, access_decision)
            # A decision begins with (connection admitted, request admitted).
            self._needs_client_review = self._needs_client_review or not all(access_decision[:2])
        # The routes of rooms (shared sessions) may lead to other pools now.
        if self._plane.tunnels.rooms.backend_of:
            self._needs_client_review = True
        self._request_access_checks()

    async def _report_long_requests(self, payload: dict[str, Any]) -> None:
        """Answer whether a request at the given local addresses has taken `for_s` seconds."""
        clients = self._plane.clients
        is_busy = await clients.has_request_older_than(payload["for_s"], payload["hosts"])
        answer = {"number": payload["number"], "is_busy": is_busy}
        if payload.get("counts"):
            answer["lasting"] = dict(await clients.count_long_lived(payload["for_s"]))
        self._channel.put("answer", **answer)

    async def _drain_or_cut_addresses(self, payload: dict[str, Any]) -> None:
        """Drain the connections at the given local addresses, or cut them, and then answer."""
        hosts = payload["hosts"]
        within_s = payload["within_s"]
        if payload.get("cuts"):
            await address_draining.cut_addresses(self._plane, hosts, delivery_timeout_s=within_s)
        else:
            await address_draining.drain_addresses(self._plane, hosts, timeout_s=within_s)
        self._channel.put("answer", number=payload["number"], is_busy=False)


async def _give_memory_back() -> None:
    """Free what only a node that accepts clients needs, and return it to the kernel."""
    await trio.sleep(FREE_MEMORY_DELAY_S)
    release_free_memory()
