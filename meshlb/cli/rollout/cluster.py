"""The cluster as a rollout sees it, through whichever of the given nodes answers.

A rollout needs figures from every node, except those in `--ignore` or that a majority finds dead.
"""

import time
from collections.abc import Mapping, Sequence
from typing import Any, Final

from meshlb.cli.client import AdminClient, backend_path, in_path
from meshlb.cli.exit_codes import NodeRefusedError
from meshlb.cli.rollout.report import Narrator, RolloutStopError
from meshlb.cli.steer.backend_waiting import ABSENCE_S_MAX, PROBE_TIMEOUT_S
from meshlb.core.monitoring.comparison import Tally
from meshlb.monitoring.decoded_views import decode, decode_each
from meshlb.monitoring.findings.earlier_releases import with_facts
from meshlb.views import BackendView, MemberView, PoolView, RemainderView, StatusView

POLL_S: Final = 0.25
"""The pause between two polls, and so roughly how long a broken release serves clients."""


class RolloutCluster:
    """Sends the requests of one rollout; several threads may use `send`."""

    def __init__(
        self, clients: Sequence[AdminClient], narrator: Narrator, *, ignored: Sequence[str]
    ) -> None:
        self.client = clients[0]
        self._clients = clients
        self._narrator = narrator
        self._ignored = set(ignored)
        self._retry_for_s = 0.0  # A wrong address fails at once.

    def send(self, method: str, path: str, **more: Any) -> Any:
        """Send a request; while it gets no answer, retry at each node in turn."""
        deadline = time.monotonic() + self._retry_for_s
        while True:
            for client in dict.fromkeys((self.client, *self._clients)):
                try:
                    answer = client.send(method, path, **more)
                except NodeRefusedError as refusal:
                    if refusal.code not in ("", "not_ready"):
                        raise
                    failure = refusal
                else:
                    self.client = client
                    self._retry_for_s = ABSENCE_S_MAX
                    return answer
            if time.monotonic() >= deadline:
                self._retry_for_s = 0.0
                raise failure
            time.sleep(POLL_S)

    def backends(self, pool: str) -> dict[str, BackendView]:
        """Return the backends of a pool by their names."""
        return {each.name: with_facts(each) for each in self.pool(pool).backends}

    def pool(self, pool: str) -> PoolView:
        """Return a pool as it is now."""
        for known in decode_each(PoolView, self.send("GET", "/v1/pools")["pools"]):
            if known.name == pool:
                return known
        raise RolloutStopError("stopped", f"there is no pool {pool!r}; see `meshlb pools`")

    def remainder(self, pool: str, backend: str) -> RemainderView:
        """Return what still uses a backend, without waiting for dead or ignored nodes."""
        path = f"{backend_path(pool, backend)}/remainder"
        left = decode(RemainderView, self.send("GET", path))
        if excused := self._excused(left.missing):
            return decode(RemainderView, self.send("GET", path, ignore=",".join(excused)))
        return left

    def faults(self, pool: str, backend: str) -> tuple[dict[str, str], str]:
        """Have all nodes probe a backend; return its faults by node, and the missing nodes."""
        path = f"{backend_path(pool, backend)}/probe"
        ignored = ",".join(self._ignored)
        answer = self.send("POST", path, ignore=ignored, timeout_s=PROBE_TIMEOUT_S)
        # A backend that has been down stays so until `rise` regular probes have passed.
        states = self.remainder(pool, backend).nodes
        faults = {node.name: "still down" for node in states if node.state == "down"}
        faults |= {node: fault for node, fault in answer["nodes"].items() if fault}
        return faults, self._awaited(answer["missing"])

    def results(self, pool: str) -> tuple[dict[str, dict[str, Tally]], str]:
        """Return the counts by node and backend, and which nodes are missing from them."""
        answer = self.send("GET", f"/v1/pools/{in_path(pool)}/results")
        counts = {
            node: {
                name: Tally(*(each.get(f, 0) for f in Tally._fields))
                for name, each in known.items()
            }
            for node, known in answer["nodes"].items()
        }
        return counts, self._awaited(answer["missing"])

    def _awaited(self, missing: Mapping[str, str]) -> str:
        excused = self._excused(missing)
        return unknown_at({node: why for node, why in missing.items() if node not in excused})

    def _excused(self, missing: Mapping[str, str]) -> set[str]:
        """Return those of the missing nodes that are ignored, or that a majority finds dead."""
        excused = missing.keys() & self._ignored
        if missing.keys() - excused and decode(StatusView, self.send("GET", "/v1/status")).quorate:
            members = decode_each(MemberView, self.send("GET", "/v1/members")["members"])
            excused |= missing.keys() & {m.name for m in members if m.state == "dead"}
        for node in sorted(excused):
            self._narrator.warn(f"node {node} was left out, as {missing[node]}")
        return excused


def unknown_at(missing: Mapping[str, str]) -> str:
    """Return which nodes have not answered, and why; empty if all have."""
    return "; ".join(f"nothing is known of node {node}, as {why}" for node, why in missing.items())


def override_state(backend: BackendView) -> str:
    """Return the state that an operator or a rollout has set for a backend."""
    return str(backend.order.state) if backend.order else "up"


def is_failing(backend: BackendView) -> bool:
    """Return whether a backend fails its health checks, even if panic mode keeps it in use."""
    return backend.state == "down" or backend.in_panic


def is_spare(backend: BackendView) -> bool:
    """Return whether a backend gets no new clients even while it is up."""
    return not backend.weight or backend.is_idle_backup
