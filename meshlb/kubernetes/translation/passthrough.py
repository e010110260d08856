"""Translates `ssl-passthrough`, without letting clients bypass an access rule of the host.

With `ssl-passthrough`, the Service at the path `/` gets all TLS connections for the host, on the
same port as other hosts. Plain HTTP follows the usual routes, and is encrypted for that Service.

If the namespace has a login or an address list at the host, or another namespace had the host
first, the nodes terminate TLS and encrypt again. The Ingress then gets a warning, and needs a
certificate in `tls`.

A host that one of the listener's own routes names is never passed through. The listener's routes
without a host do not apply to clients that are passed through.
"""

from meshlb.kubernetes.challenges import is_solver
from meshlb.kubernetes.translation.drafts import (
    HostState,
    IngressState,
    Location,
    RouteDraft,
    port_spellings,
    service_port_of,
    services_in,
)
from meshlb.kubernetes.translation.objects import (
    Finding,
)
from meshlb.kubernetes.translation.placement import target_of
from meshlb.kubernetes.translation.policy import blocked_networks


def add_passthrough(host: HostState) -> None:
    """Pass TLS to the Service of the path `/`, if an Ingress of its namespace asks for that."""
    # A location is one path of an Ingress (its `owner`), and its `target` says what answers there.
    # The location for `/` is the one with an empty `match`.
    root = next(
        (
            location
            for location in host.locations
            if not location.match and "pool" in location.target
        ),
        None,
    )
    root_namespace = root.owner.name.namespace if root and host.name else None
    requesters = []
    for ingress in host.ingresses:
        if ingress.annotations.flag("ssl-passthrough") and ingress.name.namespace != root_namespace:
            advice = "needs a host, and a Service of this namespace at its path /; ignored"
            ingress.annotations.add_finding(Finding("ssl-passthrough", advice))
        elif ingress.annotations.flag("ssl-passthrough") and ingress.rejection is None:
            requesters.append(ingress)
    if not (requesters and root):
        return

    service_port = service_port_of(root.path)
    assert service_port is not None  # The root has a pool.
    blocker = _passthrough_blocker(host, root.owner.name.namespace)
    _encrypt_for_pods(host, root.owner, *service_port, is_terminated=bool(blocker))
    if blocker:
        advice = f"{blocker}, so the nodes terminate TLS and encrypt again"
        for ingress in requesters:
            ingress.annotations.add_finding(Finding("ssl-passthrough", advice))
        root.owner.policy.forces_https = True
    else:
        host.passthrough_owner = root.owner
        host.draft.passthrough_pool = host.context.add_service_pool(
            root.owner.manifest, *service_port, {}
        )
        _warn_about_passthrough(host, root)


def _warn_about_passthrough(host: HostState, root: Location) -> None:
    """Warn about the paths and annotations that no longer apply to TLS clients."""
    advice = f"{root.owner.name} gets all TLS for the host, so only plain HTTP gets here"
    for location in host.locations:
        # An exempt path, such as that of ACME challenges, is meant for plain HTTP anyway.
        if location.target != root.target and not host.skips_https(location):
            location.owner.annotations.add_finding(Finding(f"path {location.path.text}", advice))
    if root.owner.policy.options or root.owner.policy.cors or "sticky" in root.owner.pool_options:
        advice = "limits, headers and sticky sessions apply only to plain HTTP"
        root.owner.annotations.add_finding(Finding("ssl-passthrough", advice))


def _passthrough_blocker(host: HostState, namespace: str) -> str:
    """Return why TLS cannot be passed through to a Service of `namespace`; empty if it can."""
    oldest = host.ingresses[0].name
    if oldest.namespace != namespace:
        return f"{oldest} is older"  # Passthrough would take its HTTPS requests away.
    if blocked_networks(host.config):
        return "clients could bypass `block-cidrs` of the ConfigMap"

    # `restricts_access` is about an Ingress's own paths, and `restricts_host` about the whole host.
    in_namespace = (ingress for ingress in host.ingresses if ingress.name.namespace == namespace)
    restricting = (
        ingress for ingress in in_namespace if ingress.restricts_access or ingress.restricts_host
    )
    # An Ingress that only answers ACME challenges does not count.
    owner = next(
        (ingress for ingress in restricting if not is_solver(host.name, ingress.manifest)), None
    )
    return "" if owner is None else f"clients could bypass the access rule of {owner.name}"


def _encrypt_for_pods(
    host: HostState, owner: IngressState, service: str, port: str, *, is_terminated: bool
) -> None:
    """Make all paths that lead to a port of a Service of `owner` use TLS from the node to the pods.

    If the nodes terminate the clients' TLS, that applies to the other Services of `owner` too.
    """
    spellings = port_spellings(owner.manifest.services.get(service, {}), port)
    for ingress in host.ingresses:
        if ingress.name.namespace == owner.name.namespace:
            ingress.tls_ports.update((service, spelling) for spelling in spellings)
    if is_terminated:
        owner.tls_ports.update(services_in(owner.manifest.spec))

    # The pool options have changed, so choose the pools again.
    pool_names: dict[IngressState, dict[tuple[str, str], str]] = {}
    for location in host.locations:
        ingress = location.owner
        if "pool" in location.target and service_port_of(location.path) in ingress.tls_ports:
            known_names = pool_names.setdefault(ingress, {})
            location.target = target_of(host, ingress, location.path, location.match, known_names)


def with_421_if_passthrough(host: HostState, https_routes: list[RouteDraft]) -> list[RouteDraft]:
    """Return `https_routes`; if the host is passed through, a 421 replaces its own routes.

    A browser may send a request for this host on its connection to another host with the same
    certificate. After a 421 (Misdirected Request), it opens a new connection with the right server
    name (SNI).
    """
    if not host.draft.passthrough_pool:
        return https_routes
    refusal = RouteDraft(host.ingresses[0].name, "/", {"host": host.name, "refuse": 421})
    # The routes of aliases stay.
    return [refusal, *(route for route in https_routes if route.options["host"] != host.name)]
