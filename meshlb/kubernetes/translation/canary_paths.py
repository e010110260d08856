"""Pairs each canary Ingress with the paths whose traffic it shares; `canaries` builds the split.

Suppose the Ingress `shop` sends `/` and `/cart` to the Service `v1`, and a canary sends `/` to
`v2`. If namespace, host, path and `pathType` agree, `shop` is the canary's primary, and `v2` gets
a share at every path of that host that leads to `v1`, including `/cart`.

A canary without pods gets no traffic. The smallest share is 0.1 %. After a promotion, a session
stays with its pod until neither Service selects that pod.
"""

from collections.abc import Mapping, Sequence

from meshlb.kubernetes.kinds import Name
from meshlb.kubernetes.translation.canaries import CanaryRules, parse_canary
from meshlb.kubernetes.translation.drafts import HostState, IngressState, Location, service_port_of
from meshlb.kubernetes.translation.locations import EXACT, PREFIX, IngressPath
from meshlb.kubernetes.translation.objects import (
    Finding,
    RejectedError,
)


def add_canaries(host: HostState) -> None:
    """Attach each canary to its primary's paths; reject a canary that has no usable path."""
    # A location is one path of an Ingress (its `owner`); its `target` says what answers there.
    served = [
        location
        for location in host.locations
        if "pool" in location.target and location.owner.rejection is None
    ]
    # Reversed, so that of two locations with the same key, the one that is tried first wins.
    location_by_path = {
        (location.path.text, location.path.kind == EXACT): location for location in reversed(served)
    }
    # Both dicts below are keyed by `service_key`: a location's namespace, Service and port.
    locations_by_service: dict[object, list[Location]] = {}
    if host.canaries:
        for location in served:
            locations_by_service.setdefault(location.service_key, []).append(location)

    canary_by_service: dict[object, Name] = {}
    for canary in host.canaries:
        rules = parse_canary(canary.annotations)
        paths = canary.paths
        path_findings = []
        if not paths and (default_backend := canary.manifest.spec.get("defaultBackend")):
            paths = [IngressPath("/", PREFIX, default_backend)]

        for path in paths:
            primary = location_by_path.get((path.text, path.kind == EXACT))
            fault = _why_not_attachable(host, canary, path, primary, canary_by_service)
            # Argo Rollouts and Flagger also copy the primary's paths to other Services into the
            # canary. Such a path has the same Service in both, so there is nothing to split.
            is_copy = primary is None or service_port_of(path) == service_port_of(primary.path)
            if primary and not (fault or is_copy or primary.service_key in canary_by_service):
                canary_by_service[primary.service_key] = canary.name
                fault = _attach_canary(
                    host, canary, rules, path, locations_by_service[primary.service_key]
                )
            if fault:
                finding = Finding(f"path {path.text}", f"{fault}; the canary is left out")
                path_findings.append(finding)
                canary.annotations.add_finding(finding)

        if path_findings and len(path_findings) == len(paths):
            host.draft.rejected[canary.name] = path_findings[0]
        host.draft.findings[canary.name] = canary.annotations.findings


def _why_not_attachable(
    host: HostState,
    canary: IngressState,
    path: IngressPath,
    primary: Location | None,
    canary_by_service: Mapping[object, Name],
) -> str:
    """Return why a canary's `path` cannot share the traffic of `primary`; empty if it can."""
    if primary is None:
        return "expected another object that serves this path, with the same pathType"
    if primary.owner.name.namespace != canary.name.namespace:
        return f"belongs to {primary.owner.name}, in another namespace"
    if service_port_of(path) == service_port_of(primary.path):
        return ""  # A mere copy of the primary's path is no fault; the caller skips it.
    if (older_canary := canary_by_service.get(primary.service_key, canary.name)) != canary.name:
        return f"already has the canary {older_canary}"
    if host.draft.passthrough_pool:
        return "has `ssl-passthrough`"
    return "" if service_port_of(path) else "expected a Service"


def _attach_canary(
    host: HostState,
    canary: IngressState,
    rules: CanaryRules,
    path: IngressPath,
    primaries: Sequence[Location],
) -> str:
    """Make the Service at `path` the canary of `primaries`; return an error message, or ""."""
    service_port = service_port_of(path)
    canary_pool_by_owner = dict[Name, str]()
    assert service_port is not None
    for location in primaries:
        owner = location.owner
        if owner.name not in canary_pool_by_owner:
            try:
                # The canary's pool has the options of the primary's pool, and only other pods.
                options = owner.pool_options_at(location.path)
                canary_pool_by_owner[owner.name] = host.context.add_service_pool(
                    canary.manifest, *service_port, options
                )
            except RejectedError as error:
                return str(error)
        if canary_pool_by_owner[owner.name] != location.target["pool"]:
            location.canary = rules, canary_pool_by_owner[owner.name]

    for name in canary.annotations.names_differing_from(primaries[0].owner.annotations):
        if "canary" not in name:
            canary.annotations.warn(name, f"a canary has the settings of {primaries[0].owner.name}")
    return ""
