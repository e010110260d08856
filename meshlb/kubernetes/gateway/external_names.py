"""Keeps a route from using an ExternalName Service to reach another namespace without a grant.

An ExternalName is a DNS name, and may lead back into the cluster: `db.bank.svc` is the Service `db`
in the namespace `bank`. Such a name needs a ReferenceGrant, like a direct reference. meshlb's nodes
resolve names with their own DNS search list, so `NAME.NAMESPACE` is enough to reach a Service. This
module must not query DNS, because all nodes have to come to the same result.

Names without a dot, the DNS names of pods (`ADDRESS.NAMESPACE.pod`), and the node's loopback are
refused. meshlb cannot tell who owns an IP address or a name outside the cluster, and does not check
for grants when an Ingress uses an ExternalName; use a NetworkPolicy for these.
"""

from typing import Final

from meshlb.kubernetes.gateway.objects import Fault, Lookup, ObjectId
from meshlb.kubernetes.kinds import Name

ALIASES_MAX: Final = 8
"""The longest chain of ExternalName Services that is followed; a longer one is refused."""


def fault_of_external_name(route: ObjectId, service: Name, lookup: Lookup) -> Fault | None:
    """Return why `route` may not follow the ExternalName of a Service; None if it may."""
    for _ in range(ALIASES_MAX):
        # In a cached Service, "external" is its `externalName`; empty for other types.
        dns_name = (lookup.get("Service", service) or {}).get("external")
        target = _service_of_dns_name(dns_name, lookup) if dns_name else None
        subject = f"the ExternalName of the Service {service}"
        # With the search list, one name can lead to two Services. Both have to be permitted.
        for candidate in filter(None, (target, _service_in_node_namespace(dns_name or "", lookup))):
            if not candidate.namespace:
                advice = f"{subject} may lead into any namespace; write NAME.NAMESPACE.svc"
                return Fault("RefNotPermitted", advice)
            is_cross_namespace = candidate.namespace != service.namespace
            if is_cross_namespace and not lookup.permits_reference(
                route, ObjectId("Service", candidate)
            ):
                advice = f"allow it with a ReferenceGrant in {candidate.namespace}"
                return Fault("RefNotPermitted", f"{subject} leads to {candidate}; {advice}")
        if target is None:  # The chain ends at an ordinary Service, or leaves the cluster.
            return None
        service = target
    return Fault("BackendNotFound", f"expected fewer than {ALIASES_MAX} ExternalNames in a row")


def _service_in_node_namespace(dns_name: str, lookup: Lookup) -> Name | None:
    """Read a DNS name as `POD.SERVICE` in the namespace of meshlb's nodes.

    Return that Service if it exists, or else None.
    """
    pod, _, last_label = dns_name.lower().rstrip(".").rpartition(".")
    service = Name(lookup.node_namespace, last_label)
    return service if pod and lookup.get("Service", service) else None


def _service_of_dns_name(dns_name: str, lookup: Lookup) -> Name | None:
    """Return the Service that a DNS name leads to.

    None means that the name is not that of a Service in the cluster. An empty `Name` means that it
    may lead into any namespace.
    """
    labels = dns_name.lower().rstrip(".").split(".")
    if len(labels) == 1:
        # `localhost` and IPv6 addresses are not Services; pools refuse the loopback themselves.
        return None if labels == ["localhost"] or ":" in dns_name else Name("", "")

    # Look for `NAME.NAMESPACE.svc` or `ADDRESS.NAMESPACE.pod`. The cluster's domain may follow,
    # and need not be `cluster.local`: another suffix counts if the namespace or Service exists.
    for index in reversed(range(2, len(labels))):
        service = Name(labels[index - 1], labels[index - 2])
        if labels[index] in ("svc", "pod") and (
            labels[index + 1 :] in ([], ["cluster", "local"])
            or lookup.get("Namespace", Name("", service.namespace))
            or lookup.get("Service", service)
        ):
            # The name of a pod is its address, which DNS accepts with any namespace.
            return service if labels[index] == "svc" else Name("", "")

    # The short form `NAME.NAMESPACE` looks like an outside name. It counts if the Service exists,
    # or might: meshlb may not be watching a namespace in which it sees no Service at all.
    service = Name(labels[-1], labels[-2])
    known_services = lookup.all("Service", service.namespace)
    may_be_unwatched = not known_services and lookup.get("Namespace", Name("", service.namespace))
    return service if service.name in known_services or may_be_unwatched else None
