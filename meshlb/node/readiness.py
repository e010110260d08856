"""Whether this node serves clients, for `/readyz` and for DNS answers."""

from typing import TYPE_CHECKING

from meshlb.cluster.addresses.floating_addresses import FloatingAddresses
from meshlb.cluster.mesh import Mesh
from meshlb.core.fitness.checks import CLIENT_PATH_CHECKS, Duty
from meshlb.model import MemberState
from meshlb.node.kubernetes import NodeKubernetes
from meshlb.node.listening import AbsentAddresses
from meshlb.node.serving import Serving
from meshlb.records import dataclass

if TYPE_CHECKING:
    from meshlb.node.values import NodeValues


def why_closed(mesh: Mesh, serving: Serving) -> str:
    """Return why this node accepts no clients; empty if it does."""
    if serving.plane.draining:
        return "the node is leaving"
    in_sync, reason = mesh.readiness()
    if not in_sync:
        return reason
    return "" if serving.accepting else "the listeners do not accept clients yet"


def why_unfit(mesh: Mesh, duty: Duty = Duty.DNS) -> str:
    """Return why clients should use other nodes although this one is ready; empty if not.

    Upgrades do not wait for this to end, because it does not depend on the process.
    """
    given_up = mesh.fitness.given_up
    if duty in given_up(mesh.name) and any(
        each.state is MemberState.ALIVE and duty not in given_up(each.name)
        for each in mesh.proxies()
    ):
        return "the node leaves its clients to fitter nodes; `meshlb status` says why"
    return ""


@dataclass(frozen=True, slots=True)
class Readiness:
    """Says whether others may rely on this node. Each method returns a reason, or an empty text."""

    mesh: Mesh
    serving: Serving
    addresses: FloatingAddresses
    voting: "NodeValues | None"
    kubernetes: NodeKubernetes
    absent: AbsentAddresses

    def lacks(self) -> str:
        """Return what this node still lacks as a voter."""
        return "" if self.voting is None else self.voting.lacks

    def why_not_ready(self) -> str:
        """Return why others should not rely on this node when one of them stops."""
        if reason := why_closed(self.mesh, self.serving):
            return reason
        if self.addresses.is_away:
            remedy = f"`meshlb ready --node` on {self.mesh.name} undoes that"
            return f"an operator has drained the node; {remedy}"
        return self.lacks()

    @property
    def is_only_drained(self) -> bool:
        """Whether the node would be ready if an operator had not drained it."""
        return self.addresses.is_away and not (why_closed(self.mesh, self.serving) or self.lacks())

    def count_pools(self) -> int:
        """Return the number of pools that have a healthy backend; 0 if no clients come here."""
        if self._has_lost_clients() or self.addresses.is_away:
            return 0
        pools = self.serving.plane.pools.values()
        return sum(any(b.healthy and b.is_sticky for b in each.backends.values()) for each in pools)

    def _has_lost_clients(self) -> bool:
        """Return whether the gateway or the clients' network has failed, enough to lose a tie."""
        fitness = self.mesh.fitness
        failing_checks = [
            each for each in fitness.own_failing_checks() if each.check in CLIENT_PATH_CHECKS
        ]
        if not self.mesh.membership.ownership.other_side:
            return bool(failing_checks)  # One side has to lose anyway.
        # A tie that is decided again loses pins, so the restart of a network must not cause that.
        lasting = {each.check for each in fitness.diagnoses() if each.members == (self.mesh.name,)}
        return any(each.costs and each.check in lasting for each in failing_checks)

    def explain(self) -> str:
        """Return `why_not_ready` for operators, or its cause if the node waits for Kubernetes."""
        return (reason := self.why_not_ready()) and (self.kubernetes.lacks or reason)

    def why_unfit(self) -> str:
        """Return why clients should use other nodes although this one is ready."""
        membership = self.mesh.membership
        if membership.me.stands_aside and membership.ownership.other_side:
            return "the node stands aside after a network link has failed; see `meshlb status`"
        return self.absent.why_unreachable() or why_unfit(self.mesh)
