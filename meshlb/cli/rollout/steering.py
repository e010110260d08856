"""Takes the backends of one pool out of service for a rollout, and puts them back.

The last backend that serves stays in service, and an operator's override is never replaced. A
backend is *held* if a rollout has taken it out of service, and *foreign* if an operator has.
"""

import time
from collections.abc import Collection, Mapping

from meshlb.cli.client import backend_path, state_path
from meshlb.cli.rollout.cluster import (
    POLL_S,
    RolloutCluster,
    is_failing,
    is_spare,
    override_state,
    unknown_at,
)
from meshlb.cli.rollout.journal import Journal
from meshlb.cli.rollout.placement import TargetBackend, destinations, scaled
from meshlb.cli.rollout.report import Narrator, RolloutStopError
from meshlb.cli.steer.backend_waiting import STEP_S_MAX, paced_shares, wait_for_empty, what_is_left
from meshlb.core.upstream.balancing import weights_that_fit
from meshlb.monitoring.decoded_views import decode
from meshlb.views import BackendView, MovedView, RemainderView


class PoolSteering:
    """Sets the states of backends; the times are those of `--drain`, `--move` and `--timeout`."""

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
    ) -> None:
        self.cluster = cluster
        self.pool = pool
        self._journal = journal
        self._narrator = narrator
        self._drain_s = drain_s
        self._move_s = move_s
        self._finish_s = finish_s
        self._deadlines: dict[str, float] = {}
        self.spares = {name for name, each in self.backends().items() if is_spare(each)}

    def backends(self) -> dict[str, BackendView]:
        """Return the backends as they are now."""
        return self.cluster.backends(self.pool)

    def is_held(self, backend: BackendView) -> bool:
        """Return whether a rollout's override keeps `backend` out of service."""
        override = backend.order
        ours = self._journal.progress.held.get(backend.name, [])
        return bool(
            override and override.state != "up" and (override.at in ours or override.state in ours)
        )

    def is_foreign(self, backend: BackendView) -> bool:
        """Return whether an operator has taken `backend` out of service."""
        return override_state(backend) != "up" and not self.is_held(backend)

    def own(self, name: str) -> BackendView:
        """Return a backend; stop the rollout if somebody has removed it or taken it out."""
        backend = self.backends().get(name)
        if backend is None or self.is_foreign(backend):
            raise RolloutStopError("stopped", f"somebody else has taken {name} out of service")
        return backend

    def set_state(self, name: str, state: str) -> None:
        """Override a backend's state; journal it before and after, to recognise it as ours."""
        backend = self.own(name)
        held = self._journal.progress.held
        if override_state(backend) != state:
            held[name] = [*held.get(name, ()), state]
            self._journal.save()
            self.cluster.send("PUT", state_path(self.pool, name), body={"state": state})
        if state == "up":
            held.pop(name, None)
            self._deadlines.pop(name, None)
        elif override := self.own(name).order:
            held[name] = [override.at]
        self._journal.save()

    def targets(self, name: str) -> dict[str, TargetBackend]:
        """Return the other backends that take new sessions; a backup does not count."""
        return {
            other: TargetBackend(each.weight, each.pins)
            for other, each in self.backends().items()
            if other not in (name, *self.spares) and each.state == "up" and each.weight
            if not is_failing(each)
        }

    def can_spare(self, name: str) -> bool:
        """Return whether every node that still uses backend `name` has another backend up."""
        nodes = self.cluster.remainder(self.pool, name).nodes
        needy = {node.name for node in nodes if node.state in ("up", "draining")}
        for target in self.targets(name):
            nodes = self.cluster.remainder(self.pool, target).nodes
            needy -= {node.name for node in nodes if node.state == "up"}
            if not needy:
                break
        return not needy

    def check_spare(self, name: str) -> None:
        """Stop the rollout if `name` is the last backend that serves at some node."""
        if not self.can_spare(name):
            reason = f"{name} is the last backend of pool {self.pool} that serves clients"
            raise RolloutStopError("stopped", f"{reason}; bring up another one first")

    def drain(self, name: str) -> float:
        """Give a backend no new sessions; return for how much longer it keeps those it has."""
        if name not in self._deadlines:
            self.check_spare(name)
            self.set_state(name, "draining")
            self._narrator.say(f"{name}: draining")
            self._deadlines[name] = time.monotonic() + self._drain_s
        return self._deadlines[name] - time.monotonic()

    def empty(self, name: str, *, done: Collection[str], is_urgent: bool = False) -> None:
        """Drain a backend, move its sessions (to `done` first), and put it into maintenance."""
        onto: Mapping[str, int] = {}
        if override_state(self.own(name)) != "maintenance":
            left_s = self.drain(name)
            left = self._until_empty(name, 0.0 if is_urgent else left_s)
            if not left.empty and (targets := self.targets(name)):
                onto = self._within_limit(destinations(left.pins, targets, done), name, targets)
                self._narrator.say(f"{name}: moving its sessions to {', '.join(sorted(onto))}")
                for start, end in paced_shares(left.pins, self._move_s):
                    self._poll(name)
                    self.move(name, start, end, onto)
            self.check_spare(name)
            self.set_state(name, "maintenance")
            if onto:  # Cookies may have got their pins during the move.
                self.move(name, 0.0, 1.0, onto)
        left = self._until_empty(name, self._finish_s)
        if left.missing:
            raise RolloutStopError("unknown", unknown_at(left.missing))
        if not left.empty:
            raise RolloutStopError("timeout", f"something is left at {what_is_left(left)}")

    def _within_limit(
        self, onto: dict[str, int], name: str, targets: Collection[str]
    ) -> dict[str, int]:
        """Return `onto`, or other weights if the rooms of `name` would not fit there."""
        pool = self.cluster.pool(self.pool)
        if pool.max_connections is None or not pool.has_rooms:
            return onto
        loads = {each.name: each.connections + each.connections_elsewhere for each in pool.backends}
        free = {target: pool.max_connections - loads.get(target, 0) for target in targets}
        return scaled(weights_that_fit(onto, free, loads.get(name, 0)))

    def move(self, name: str, start: float, end: float, onto: Mapping[str, int]) -> None:
        """Move the sessions from `start` to `end` of the key space (0 to 1), with their tunnels."""
        path = f"{backend_path(self.pool, name)}/move"
        body = {"from": start, "to": end, "onto": onto}
        answer = self.cluster.send("POST", path, body=body, timeout_s=STEP_S_MAX)
        self._narrator.report.moved += decode(MovedView, answer).moved

    def _until_empty(self, name: str, timeout_s: float) -> RemainderView:
        """Wait, and return the last remainder. Poll often, as other backends may fail meanwhile."""

        def close() -> None:
            if override_state(self.own(name)) == "maintenance" and self.targets(name):
                self.move(name, 1.0, 1.0, {})

        return wait_for_empty(
            lambda: [self._poll(name)], timeout_s, close_tunnels=close, pause_s_max=2 * POLL_S
        )[0]

    def _poll(self, name: str) -> RemainderView:
        if override_state(self.own(name)) == "up":
            raise RolloutStopError("stopped", f"somebody else has put {name} back into service")
        if not self.targets(name):
            self.check_spare(name)
        left = self.cluster.remainder(self.pool, name)
        self._narrator.waiting(what_is_left(left))
        return left
