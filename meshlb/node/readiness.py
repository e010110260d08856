"""Whether this node serves clients, for `/readyz` and for DNS answers."""

from collections.abc import Callable

from meshlb.cluster.addresses.floating_addresses import FloatingAddresses
from meshlb.cluster.mesh import Mesh
from meshlb.core.fitness.checks import Duty
from meshlb.model import MemberState
from meshlb.node.serving import Serving


def why_closed(mesh: Mesh, serving: Serving) -> str:
    """Return why this node accepts no clients; empty if it does."""
    if serving.plane.draining:
        return "the node is leaving"
    in_sync, reason = mesh.readiness()
    if not in_sync:
        return reason
    return "" if serving.accepting else "the listeners do not accept clients yet"


def why_not_ready(
    mesh: Mesh, serving: Serving, addresses: FloatingAddresses, lacks: Callable[[], str]
) -> str:
    """Return why others should not rely on this node; empty if they may.

    Args:
        mesh: the mesh of this node.
        serving: the part of this node that serves clients.
        addresses: the floating addresses, which an operator can keep away from this node.
        lacks: returns what is still missing before others may rely on it; empty for nothing.
    """
    if reason := why_closed(mesh, serving):
        return reason
    if addresses.is_away:
        return "an operator has drained the node; `meshlb ready --node` undoes that"
    return lacks()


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
