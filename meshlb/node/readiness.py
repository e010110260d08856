"""Decides whether this node should get clients, for `/readyz` and for DNS answers.

There are three kinds of reason against it. A closed node accepts no clients at all. A node that is
not ready may accept them, but is drained or has yet to get the values. An unfit node is ready, but
has a fault because of which clients should prefer other nodes.
"""

from typing import TYPE_CHECKING

from meshlb.cluster.addresses.floating_addresses import FloatingAddresses
from meshlb.cluster.mesh import Mesh
from meshlb.core.fitness.checks import CLIENT_PATH_CHECKS, Duty
from meshlb.core.membership.ties import ServingFacts
from meshlb.model import MemberState, NodeName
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
    """Return why clients should use other nodes although this one is ready; empty if they need not.

    A sick node (alive, but degraded) leaves duties, such as being in DNS answers, to healthier
    nodes. There is a reason if this node has given up `duty`, while another node still performs it.
    Upgrades do not wait for this state to end, because it does not depend on the process.
    """
    duties_given_up_by = mesh.fitness.given_up
    if duty in duties_given_up_by(mesh.name) and any(
        member.state is MemberState.ALIVE and duty not in duties_given_up_by(member.name)
        for member in mesh.proxies()
    ):
        return "the node leaves its clients to fitter nodes; `meshlb status` says why"
    return ""


@dataclass(frozen=True, slots=True)
class Readiness(ServingFacts):
    """Says whether others may rely on this node. A `why_` method returns "" if all is well."""

    mesh: Mesh
    serving: Serving
    addresses: FloatingAddresses
    """The floating addresses; their `is_away` says that an operator has drained the node."""
    voting: NodeValues | None
    """This node's part in the voting on replicated data, such as Redis keys; None if none."""
    kubernetes: NodeKubernetes
    absent: AbsentAddresses
    """The `bind` addresses that the machine does not have."""

    def why_not_voting(self) -> str:
        """Return why this node cannot do its part as a voter yet."""
        return "" if self.voting is None else self.voting.why_not_voting

    def why_lacking_values(self) -> str:
        """Return `why_not_voting`, unless the cause is that other nodes have come or gone.

        That cause hits all nodes at once, so clients would have no node to go to.
        """
        if self.voting is None or self.voting.is_only_comparing:
            return ""
        return self.voting.why_not_voting

    def why_not_ready(self) -> str:
        """Return why this node should get no clients."""
        if reason := why_closed(self.mesh, self.serving):
            return reason
        if self.addresses.is_away:
            remedy = f"`meshlb ready --node` on {self.mesh.name} undoes that"
            return f"an operator has drained the node; {remedy}"
        return self.why_lacking_values()

    @property
    def is_only_drained(self) -> bool:
        """Whether the node would be ready if an operator had not drained it."""
        return self.addresses.is_away and not (
            why_closed(self.mesh, self.serving) or self.why_lacking_values()
        )

    def count_usable_pools(self) -> int:
        """Return the number of pools that have a healthy backend; 0 if no clients come here.

        The number helps to choose the winner of a tie: a partial partition in which both sides have
        a majority.
        """
        if self._has_lost_client_network() or self.addresses.is_away:
            return 0
        pools = self.serving.plane.pools.values()
        return sum(
            any(backend.healthy and backend.is_sticky for backend in pool.backends.values())
            for pool in pools
        )

    def is_member_serving(self, member: NodeName) -> bool:
        return self.mesh.fitness.is_serving(member)

    def _has_lost_client_network(self) -> bool:
        """Return whether the gateway or the clients' network fails badly enough to lose a tie."""
        fitness = self.mesh.fitness
        failing_checks = [
            failure
            for failure in fitness.own_failing_checks()
            if failure.check in CLIENT_PATH_CHECKS
        ]
        # `other_side` are the members beyond a partial partition.
        if not self.mesh.membership.ownership.other_side:
            # No tie has been decided yet. One side has to lose anyway, so any failure is enough.
            return bool(failing_checks)

        # Deciding a tie again loses pins, so a brief failure, such as the restart of a network,
        # must not cause that. It takes a failure that is diagnosed for this node alone, and that
        # makes it give up duties (`costs`).
        diagnosed_checks = {
            diagnosis.check
            for diagnosis in fitness.diagnoses()
            if diagnosis.members == (self.mesh.name,)
        }
        return any(
            failure.costs and failure.check in diagnosed_checks for failure in failing_checks
        )

    def explain(self) -> str:
        """Return `why_not_ready` for operators, or its cause if the node waits for Kubernetes."""
        reason = self.why_not_ready()
        return reason and (self.kubernetes.why_not_ready or reason)

    def why_unfit(self) -> str:
        """Return why clients should use other nodes although this one is ready."""
        membership = self.mesh.membership
        # This node is on the losing side of a partial partition.
        if membership.me.stands_aside and membership.ownership.other_side:
            return "the node stands aside after a network link has failed; see `meshlb status`"
        return self.absent.why_unreachable() or why_unfit(self.mesh)
