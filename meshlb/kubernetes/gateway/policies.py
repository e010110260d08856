"""Finds the policies that are attached to a Service (GEP-713). Must not know what they ask for."""

from meshlb.kubernetes.api import Object
from meshlb.kubernetes.gateway.objects import Fault, Lookup, ObjectId, PolicyFindings
from meshlb.kubernetes.kinds import Name


def policies_for(kind: str, service: Name, lookup: Lookup) -> list[tuple[ObjectId, Object, str]]:
    """Return each policy for a Service with its `sectionName`, the oldest first."""
    policies = lookup.all(kind, service.namespace)
    found = {
        (kept["created"], name, target.get("sectionName") or "")
        for name, kept in policies.items()
        for target in kept["spec"].get("targetRefs") or ()
        if target.get("name") == service.name
        and (target.get("group") or "", target.get("kind")) == ("", "Service")
    }
    return [
        (ObjectId(kind, Name(service.namespace, name)), policies[name], section)
        for _, name, section in sorted(found)
    ]


def conflicted(policy: ObjectId, kept: Object, winner: ObjectId) -> PolicyFindings:
    """Return the findings for a policy that has the same target as an older one."""
    fault = Fault("Conflicted", f"the {winner} has the same target, and takes precedence")
    return PolicyFindings(policy, kept, fault)
