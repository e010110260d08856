"""Takes the backends of one pool out of service for a rollout, and puts them back.

It does so with overrides, the states that `meshlb drain` and `meshlb maintenance` also set. The
rollout's journal lists the overrides that it has set itself (in `held`), so that an operator's
override is never replaced. The last backend that serves stays in service.
"""

import time
from collections.abc import Collection, Mapping
from functools import partial

from meshlb.cli.client import backend_path, state_path
from meshlb.cli.rollout.cluster import (
    POLL_S,
    RolloutCluster,
    describe_silent_nodes,
    is_failing,
    is_standby,
    override_state,
)
from meshlb.cli.rollout.journal import Journal
from meshlb.cli.rollout.placement import TargetBackend, destination_weights, scale_to_weights
from meshlb.cli.rollout.report import Narrator, RolloutStopError
from meshlb.cli.steer.backend_waiting import (
    MOVE_STEP_TIMEOUT_S,
    describe_remainder,
    move_body,
    paced_key_ranges,
    streams_during_move,
    wait_after_move,
    wait_for_empty,
)
from meshlb.core.upstream.balancing import weights_that_fit
from meshlb.model import StreamAction
from meshlb.monitoring.decoded_views import decode
from meshlb.views import BackendView, MovedView, RemainderView


class PoolSteering:
    """Sets the states of a pool's backends, and moves their sessions.

    `drain_s`, `move_s`, `cut_after_s` and `finish_s` are the times of `--drain`, `--move`,
    `--cut-after` and `--timeout`.
    """

    def __init__(
        self,
        cluster: RolloutCluster,
        pool: str,
        journal: Journal,
        narrator: Narrator,
        *,
        drain_s: float,
        move_s: float,
        finish_s: float,
        cut_after_s: float | None = None,
    ) -> None:
        self.cluster = cluster
        self.pool = pool
        self._journal = journal
        self._narrator = narrator
        self._drain_s = drain_s
        self._move_s = move_s
        self._finish_s = finish_s
        self._cut_after_s = cut_after_s
        self._drain_deadlines: dict[str, float] = {}
        """For each draining backend, the time until which it keeps its sessions."""
        self.standbys = {name for name, backend in self.backends().items() if is_standby(backend)}
        """The backends that got no new clients at the start: idle backups, or of weight 0."""

    def backends(self) -> dict[str, BackendView]:
        """Return the backends as they are now."""
        return self.cluster.backends(self.pool)

    def fails_over(self) -> bool:
        """Return False if the pool has `failover = false`."""
        return self.cluster.pool(self.pool).fails_over

    def is_out_by_rollout(self, backend: BackendView) -> bool:
        """Return whether a rollout's override keeps `backend` out of service."""
        # The admin API calls an override `order`.
        override = backend.order
        # The journal has the state while an override is being set, and afterwards its timestamp.
        journalled = self._journal.progress.held.get(backend.name, [])
        return bool(
            override
            and override.state != "up"
            and (override.at in journalled or override.state in journalled)
        )

    def is_out_by_operator(self, backend: BackendView) -> bool:
        """Return whether an operator has taken `backend` out of service."""
        return override_state(backend) != "up" and not self.is_out_by_rollout(backend)

    def checked_backend(self, name: str) -> BackendView:
        """Return a backend; stop the rollout if somebody has removed it or taken it out."""
        backend = self.backends().get(name)
        if backend is None or self.is_out_by_operator(backend):
            raise RolloutStopError("stopped", f"somebody else has taken {name} out of service")
        return backend

    def set_state(self, name: str, state: str) -> None:
        """Override a backend's state.

        The state is journalled before the request, and the override's timestamp after it. So a
        later run recognises the override as the rollout's, wherever this one is interrupted.
        """
        backend = self.checked_backend(name)
        held = self._journal.progress.held
        if override_state(backend) != state:
            held[name] = [*held.get(name, ()), state]
            self._journal.save()
            self.cluster.send("PUT", state_path(self.pool, name), body={"state": state})
        if state == "up":
            held.pop(name, None)
            self._drain_deadlines.pop(name, None)
        elif override := self.checked_backend(name).order:
            held[name] = [override.at]
        self._journal.save()

    def targets(self, name: str) -> dict[str, TargetBackend]:
        """Return the other backends that could take the sessions of `name`, except standbys."""
        return {
            other: TargetBackend(backend.weight, backend.pins)
            for other, backend in self.backends().items()
            if other not in (name, *self.standbys) and backend.state == "up" and backend.weight
            if not is_failing(backend)
        }

    def can_do_without(self, name: str) -> bool:
        """Return whether every node that still uses backend `name` has another backend up."""
        nodes = self.cluster.remainder(self.pool, name).nodes
        dependent_nodes = {node.name for node in nodes if node.state in ("up", "draining")}
        for target in self.targets(name):
            nodes = self.cluster.remainder(self.pool, target).nodes
            dependent_nodes -= {node.name for node in nodes if node.state == "up"}
            if not dependent_nodes:
                break
        return not dependent_nodes

    def require_not_last(self, name: str) -> None:
        """Stop the rollout if `name` is the last backend that serves at some node."""
        if not self.can_do_without(name):
            reason = f"{name} is the last backend of pool {self.pool} that serves clients"
            raise RolloutStopError("stopped", f"{reason}; bring up another one first")

    def drain(self, name: str) -> float:
        """Drain a backend, unless that has begun; return how much longer its sessions stay."""
        if name not in self._drain_deadlines:
            self.require_not_last(name)
            self.set_state(name, "draining")
            self._narrator.record_event(f"{name}: draining")
            self._drain_deadlines[name] = time.monotonic() + self._drain_s
        return self._drain_deadlines[name] - time.monotonic()

    def empty_backend(self, name: str, *, done: Collection[str], is_urgent: bool = False) -> None:
        """Drain a backend, move its sessions, put it into maintenance, and wait until it is empty.

        Args:
            done: the backends that get the sessions first, since they will not be emptied later.
            is_urgent: move the sessions without waiting for them to end.
        """
        onto: Mapping[str, int] = {}
        if override_state(self.checked_backend(name)) != "maintenance":
            drain_left_s = self.drain(name)
            remainder = self._until_empty(name, 0.0 if is_urgent else drain_left_s)
            # `remainder` has what is still at the backend, such as pins.
            if not remainder.empty and (targets := self.targets(name)):
                onto = self._fit_max_connections(
                    destination_weights(remainder.pins, targets, done), name, targets
                )
                self._narrator.record_event(
                    f"{name}: moving its sessions to {', '.join(sorted(onto))}"
                )
                for start, end in paced_key_ranges(remainder.pins, self._move_s):
                    self._poll(name)
                    self.move(name, start, end, onto)
            self.require_not_last(name)
            self.set_state(name, "maintenance")
            # During the move, clients with a sticky cookie may have got new pins at this backend.
            if onto:
                self.move(name, 0.0, 1.0, onto)
        remainder = self._wait_after_move(name, self._finish_s)
        if remainder.missing:
            raise RolloutStopError("unknown", describe_silent_nodes(remainder.missing))
        if not remainder.empty:
            raise RolloutStopError(
                "timeout", f"something is left at {describe_remainder(remainder)}"
            )

    def hold_sessions(self, name: str) -> None:
        """Drain a backend whose remaining sessions have to wait for it, by `failover = false`.

        It stays draining, because maintenance would send them elsewhere.
        """
        remainder = self._until_empty(name, self.drain(name))
        if remainder.missing:
            raise RolloutStopError("unknown", describe_silent_nodes(remainder.missing))
        if not remainder.empty:
            self._narrator.record_event(f"{name}: its sessions stay, and wait for its return")

    def close_connections(self, name: str) -> None:
        """Send the clients of a backend in maintenance elsewhere; it need not become empty."""
        self.move(name, 1.0, 1.0, {})  # This empty range only closes all its tunnels.
        if self._cut_after_s is not None:  # Its event streams are still open.
            self._wait_after_move(name, 0.0)

    def _fit_max_connections(
        self, onto: dict[str, int], name: str, targets: Collection[str]
    ) -> dict[str, int]:
        """Return the weights `onto`, changed if they would exceed a target's `max_connections`.

        That matters only for rooms: sessions that many clients share, and that move as a whole.
        """
        pool = self.cluster.pool(self.pool)
        if pool.max_connections is None or not pool.has_rooms:
            return onto
        loads = {
            backend.name: backend.connections + backend.connections_elsewhere
            for backend in pool.backends
        }
        free = {target: pool.max_connections - loads.get(target, 0) for target in targets}
        return scale_to_weights(weights_that_fit(onto, free, loads.get(name, 0)))

    def move(
        self,
        name: str,
        start: float,
        end: float,
        onto: Mapping[str, int],
        streams: StreamAction | None = None,
    ) -> None:
        """Move the sessions from `start` to `end` of the key space (0 to 1), with their tunnels.

        `onto` maps target backends to weights; if it is empty, the pool chooses as usual. By
        default, `streams` follows from `--cut-after`.
        """
        path = f"{backend_path(self.pool, name)}/move"
        body = {
            **move_body(start, end, streams or streams_during_move(self._cut_after_s)),
            "onto": onto,
        }
        answer = self.cluster.send("POST", path, body=body, timeout_s=MOVE_STEP_TIMEOUT_S)
        self._narrator.report.moved += decode(MovedView, answer).moved

    def _until_empty(self, name: str, timeout_s: float) -> RemainderView:
        """Wait until the backend is empty or time is up; return what is left there.

        This polls often, as other backends may fail meanwhile.
        """
        return wait_for_empty(lambda: [self._poll(name)], timeout_s, pause_s_max=2 * POLL_S)[0]

    def _wait_after_move(self, name: str, finish_s: float) -> RemainderView:
        """Like `_until_empty`, but close tunnels, and cut requests once `--cut-after` is over."""
        return wait_after_move(
            lambda: [self._poll(name)],
            partial(self._close_all, name),
            cut_after_s=self._cut_after_s,
            finish_s=finish_s,
            on_cut=partial(
                self._narrator.record_event, f"{name}: cutting the requests that are left"
            ),
            pause_s_max=2 * POLL_S,
        )[0]

    def _close_all(self, name: str, streams: StreamAction) -> None:
        """Close all tunnels of a backend in maintenance, and apply `streams` to its requests."""
        if override_state(self.checked_backend(name)) == "maintenance" and self.targets(name):
            self.move(name, 1.0, 1.0, {}, streams)  # This empty range moves no pins.

    def _poll(self, name: str) -> RemainderView:
        """Return what is left at a backend; stop the rollout if it may no longer be emptied.

        What is left are requests, tunnels (relayed connections, such as WebSockets) and pins.
        """
        if override_state(self.checked_backend(name)) == "up":
            raise RolloutStopError("stopped", f"somebody else has put {name} back into service")
        if not self.targets(name):
            self.require_not_last(name)
        remainder = self.cluster.remainder(self.pool, name)
        self._narrator.waiting(describe_remainder(remainder))
        return remainder
