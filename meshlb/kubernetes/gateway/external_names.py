"""Finds the Service of the cluster that an ExternalName leads to, which may need a grant.

Nodes resolve names with their own search list, so `NAME.NAMESPACE` is enough to reach a Service.
Must not ask DNS: all nodes have to come to the same result.

Names without a dot, names below `pod`, and the node's loopback are refused. meshlb cannot tell who
owns an IP address or an outside name, and does not check the names of Ingress objects for grants;
use a NetworkPolicy for these.
"""

from typing import Final

from meshlb.kubernetes.gateway.objects import Fault, Lookup, ObjectId
from meshlb.kubernetes.kinds import Name

ALIASES_MAX: Final = 8
"""The longest chain of Services that is followed; a longer one is refused."""


def fault_of_external_name(route: ObjectId, service: Name, lookup: Lookup) -> Fault | None:
    """Return why `route` may not follow the ExternalName of a Service; None if it may."""
    for _ in range(ALIASES_MAX):
        name = (lookup.get("Service", service) or {}).get("external")
        target = _service_at(name, lookup) if name else None
        subject = f"the ExternalName of the Service {service}"
        for each in filter(None, (target, _service_beside_nodes(name or "", lookup))):
            if not each.namespace:
                advice = f"{subject} may lead into any namespace; write NAME.NAMESPACE.svc"
                return Fault("RefNotPermitted", advice)
            is_foreign = each.namespace != service.namespace
            if is_foreign and not lookup.permits(route, ObjectId("Service", each)):
                advice = f"allow it with a ReferenceGrant in {each.namespace}"
                return Fault("RefNotPermitted", f"{subject} leads to {each}; {advice}")
        if target is None:
            return None
        service = target
    return Fault("BackendNotFound", f"expected fewer than {ALIASES_MAX} ExternalNames in a row")


def _service_beside_nodes(name: str, lookup: Lookup) -> Name | None:
    """Return the Service in the namespace of the nodes that `POD.SERVICE` would lead to."""
    pod, _, last = name.lower().rstrip(".").rpartition(".")
    service = Name(lookup.home, last)
    return service if pod and lookup.get("Service", service) else None


def _service_at(name: str, lookup: Lookup) -> Name | None:
    """Return the Service behind a DNS name; None if external, an empty `Name` if it may be any."""
    labels = name.lower().rstrip(".").split(".")
    if len(labels) == 1:  # Pools refuse the loopback themselves.
        return None if labels == ["localhost"] or ":" in name else Name("", "")
    for at in reversed(range(2, len(labels))):
        service = Name(labels[at - 1], labels[at - 2])
        if labels[at] in ("svc", "pod") and (
            labels[at + 1 :] in ([], ["cluster", "local"])
            or lookup.get("Namespace", Name("", service.namespace))
            or lookup.get("Service", service)
        ):
            # The name of a pod is its address, which DNS accepts with any namespace.
            return service if labels[at] == "svc" else Name("", "")
    service = Name(labels[-1], labels[-2])
    known = lookup.all("Service", service.namespace)
    is_unwatched = not known and lookup.get("Namespace", Name("", service.namespace))
    return service if service.name in known or is_unwatched else None
