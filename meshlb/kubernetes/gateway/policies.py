"""Finds the policies that are attached to a Service (GEP-713).

This module reads only a policy's targets, and must not depend on what the policy configures.
"""

from typing import Final

from meshlb.kubernetes.api import Object
from meshlb.kubernetes.gateway.objects import Fault, Lookup, ObjectId, PolicyFindings
from meshlb.kubernetes.kinds import Name

POLICY_KINDS: Final = ("BackendTLSPolicy", "XBackendTrafficPolicy")


def target_services(policy: Name, manifest: Object | None) -> set[str]:
    """Return `NAMESPACE/SERVICE` for each target of a policy.

    The cache of objects (`Lookup`) lists the policy under each of these, as if it were a namespace.
    """
    targets = _targets(manifest) if manifest else []
    return {f"{policy.namespace}/{target.get('name')}" for target in targets}


def _targets(manifest: Object) -> list[Object]:
    """Return a policy's `targetRefs`, without anything that is malformed."""
    targets = manifest["spec"].get("targetRefs") if isinstance(manifest["spec"], dict) else None
    return (
        [target for target in targets if isinstance(target, dict)]
        if isinstance(targets, list)
        else []
    )


def policies_for(kind: str, service: Name, lookup: Lookup) -> list[tuple[ObjectId, Object, str]]:
    """Return (id, manifest, `sectionName`) for each policy of a Service, the oldest first.

    The section is the name of a port, or "" if the policy is for the whole Service.
    """
    # `Lookup` also lists policies with `NAMESPACE/SERVICE` in place of a namespace.
    policies = lookup.all(kind, str(service))
    sort_keys = {
        (manifest["created"], name, target.get("sectionName") or "")
        for name, manifest in policies.items()
        for target in _targets(manifest)
        if target.get("name") == service.name
        and (target.get("group") or "", target.get("kind")) == ("", "Service")
    }
    return [
        (ObjectId(kind, Name(service.namespace, name)), policies[name], section)
        for _, name, section in sorted(sort_keys)
    ]


def conflict_findings(policy: ObjectId, manifest: Object, winner: ObjectId) -> PolicyFindings:
    """Return the findings for a policy that has the same target as an older one."""
    fault = Fault("Conflicted", f"the {winner} has the same target, and takes precedence")
    return PolicyFindings(policy, manifest, fault)
