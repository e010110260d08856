"""Finds the policies that are attached to a Service (GEP-713). Must not know what they ask for."""

from typing import Final

from meshlb.kubernetes.api import Object
from meshlb.kubernetes.gateway.objects import Fault, Lookup, ObjectId, PolicyFindings
from meshlb.kubernetes.kinds import Name

POLICY_KINDS: Final = ("BackendTLSPolicy", "XBackendTrafficPolicy")


def services_of(policy: Name, manifest: Object | None) -> set[str]:
    """Return `NAMESPACE/SERVICE` for each target of a policy; `Lookup` indexes it by these."""
    targets = _targets(manifest) if manifest else []
    return {f"{policy.namespace}/{each.get('name')}" for each in targets}


def _targets(manifest: Object) -> list[Object]:
    listed = manifest["spec"].get("targetRefs") if isinstance(manifest["spec"], dict) else None
    return [each for each in listed if isinstance(each, dict)] if isinstance(listed, list) else []


def policies_for(kind: str, service: Name, lookup: Lookup) -> list[tuple[ObjectId, Object, str]]:
    """Return each policy for a Service with its `sectionName`, the oldest first."""
    policies = lookup.all(kind, str(service))
    found = {
        (manifest["created"], name, target.get("sectionName") or "")
        for name, manifest in policies.items()
        for target in _targets(manifest)
        if target.get("name") == service.name
        and (target.get("group") or "", target.get("kind")) == ("", "Service")
    }
    return [
        (ObjectId(kind, Name(service.namespace, name)), policies[name], section)
        for _, name, section in sorted(found)
    ]


def conflicted(policy: ObjectId, manifest: Object, winner: ObjectId) -> PolicyFindings:
    """Return the findings for a policy that has the same target as an older one."""
    fault = Fault("Conflicted", f"the {winner} has the same target, and takes precedence")
    return PolicyFindings(policy, manifest, fault)
