"""Pairs each canary Ingress with the paths whose traffic it shares; `canaries` builds the split.

Suppose the Ingress `shop` sends `/` and `/cart` to the Service `v1`, and a canary sends `/` to
`v2`. If namespace, host, path and `pathType` agree, `shop` is the canary's *primary*, and `v2` gets
a share at every path of that host that leads to `v1`, including `/cart`.

A canary without pods gets no traffic. The smallest share is 0.1 %. After a promotion, a session
stays with its pod until neither Service selects that pod.
"""

from collections.abc import Mapping, Sequence

from meshlb.kubernetes.kinds import Name
from meshlb.kubernetes.translation.canaries import Canary, canary_of
from meshlb.kubernetes.translation.drafts import Host, HostObject, Location, service_of
from meshlb.kubernetes.translation.locations import EXACT, PREFIX, IngressPath
from meshlb.kubernetes.translation.objects import (
    Finding,
    RejectedError,
)


def add_canaries(host: Host) -> None:
    """Attach each canary to its primary's paths; reject a canary that has no usable path."""
    served = [e for e in host.locations if "pool" in e.target and e.owner.rejected is None]
    by_path = {(each.path.text, each.path.kind == EXACT): each for each in reversed(served)}
    by_service: dict[object, list[Location]] = {}
    for each in served if host.canaries else ():
        by_service.setdefault(each.service, []).append(each)
    taken: dict[object, Name] = {}
    for canary in host.canaries:
        canary_settings = canary_of(canary.annotations)
        paths = canary.paths
        unused = []
        if not paths and (default := canary.ingress.spec.get("defaultBackend")):
            paths = [IngressPath("/", PREFIX, default)]
        for path in paths:
            primary = by_path.get((path.text, path.kind == EXACT))
            fault = _fault_of_canary(host, canary, path, primary, taken)
            # Argo Rollouts and Flagger also copy the paths of other Services.
            is_copy = primary is None or service_of(path) == service_of(primary.path)
            if primary and not (fault or is_copy or primary.service in taken):
                taken[primary.service] = canary.name
                fault = _merge(host, canary, canary_settings, path, by_service[primary.service])
            if fault:
                unused.append(Finding(f"path {path.text}", f"{fault}; the canary is left out"))
                canary.annotations.add(unused[-1])
        if unused and len(unused) == len(paths):
            host.draft.rejected[canary.name] = unused[0]
        host.draft.findings[canary.name] = canary.annotations.findings


def _fault_of_canary(
    host: Host,
    canary: HostObject,
    path: IngressPath,
    primary: Location | None,
    taken: Mapping[object, Name],
) -> str:
    """Return why a canary cannot join `primary`; `taken` has the canary of each Service."""
    if primary is None:
        return "expected another object that serves this path, with the same pathType"
    if primary.owner.name.namespace != canary.name.namespace:
        return f"belongs to {primary.owner.name}, in another namespace"
    if service_of(path) == service_of(primary.path):
        return ""
    if (first := taken.get(primary.service, canary.name)) != canary.name:
        return f"already has the canary {first}"
    if host.draft.passthrough:
        return "has `ssl-passthrough`"
    return "" if service_of(path) else "expected a Service"


def _merge(
    host: Host,
    canary: HostObject,
    canary_settings: Canary,
    path: IngressPath,
    primaries: Sequence[Location],
) -> str:
    """Let the Service at `path` be the canary of `primaries`; return the fault, if any."""
    key = service_of(path)
    pools = dict[Name, str]()
    assert key is not None
    for each in primaries:
        if (owner := each.owner).name not in pools:
            try:
                options = owner.pool_at(each.path)
                pools[owner.name] = host.surroundings.service_pool(canary.ingress, *key, options)
            except RejectedError as error:
                return str(error)
        if pools[owner.name] != each.target["pool"]:
            each.canary = canary_settings, pools[owner.name]
    for name in canary.annotations.differing(primaries[0].owner.annotations):
        if "canary" not in name:
            canary.annotations.note(name, f"a canary has the settings of {primaries[0].owner.name}")
    return ""
