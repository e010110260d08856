"""Lets an Ingress without sticky sessions inherit them from another one with the same pods.

In ingress-nginx, affinity belongs to a port of a Service. If `/app` has `affinity: cookie` and
another Ingress's `/api` uses the same port, both honour the cookie, but only `/app` sets it.

If a client's first requests reach the port by name and by number at once, it may get two sessions.
"""

from contextlib import suppress

from meshlb.kubernetes.translation.drafts import (
    HostState,
    IngressState,
    port_spellings,
    services_in,
)
from meshlb.kubernetes.translation.objects import SERVICE_UPSTREAM, Finding, Options, RejectedError


def share_affinity(host: HostState) -> None:
    """Let Ingresses without affinity inherit it from the oldest sticky one with the same pods.

    The result is stored in `IngressState.inherited_affinity`.
    """
    sticky_owner_by_pods: dict[tuple[str, ...], IngressState] = {}
    non_sticky: list[IngressState] = []
    # A host's only Ingress can inherit only from other hosts, through `HostIngress.affinity`.
    if len(host.ingresses) <= 1 and not host.ingresses[0].manifest.affinity:
        return

    for ingress in host.ingresses:
        # Invalid pool options raise again later, when the Ingress's first path gets its pool.
        with suppress(RejectedError):
            if ingress.rejection is not None or ingress.policy.redirect:
                continue
            if "sticky" in ingress.pool_options:
                for pods_key in _pods_keys(ingress).values():
                    sticky_owner_by_pods.setdefault(pods_key, ingress)
            # A pool that uses the Service's cluster IP, or hashes requests, inherits nothing.
            elif not ingress.pool_options.keys() & {SERVICE_UPSTREAM, "hash_by"}:
                non_sticky.append(ingress)
                ingress.inherited_affinity.update((ingress.manifest.affinity or {}).items())

    # Affinity from this host replaces that from other hosts. An import only gives a warning.
    if sticky_owner_by_pods:
        for ingress in non_sticky:
            for service_port, pods_key in _pods_keys(ingress).items():
                if (owner := sticky_owner_by_pods.get(pods_key)) is None:
                    continue
                if host.context.is_import:
                    advice = (
                        f"has sticky sessions in {owner.name}; use its pool to follow them here"
                    )
                    ingress.annotations.add_finding(Finding(f"service {service_port[0]}", advice))
                else:
                    ingress.inherited_affinity[service_port] = inheritable_affinity(
                        owner.pool_options
                    )

    for ingress in non_sticky:
        _skip_overridden_pools(host, ingress)


def _skip_overridden_pools(host: HostState, ingress: IngressState) -> None:
    """Drop the inherited affinity of each pool that the node's configuration file overrides.

    Affinity changes the name of a pool, so the pool of that name in the file would stop applying.
    """
    for service_port in [*filter(None, ingress.inherited_affinity)]:
        if host.context.is_pool_overridden(ingress.manifest, *service_port, ingress.pool_options):
            del ingress.inherited_affinity[service_port]
            advice = "its pool is in the nodes' file, so it follows no other object's affinity"
            ingress.annotations.add_finding(Finding(f"service {service_port[0]}", advice))


def _pods_keys(ingress: IngressState) -> dict[tuple[str, str], tuple[str, ...]]:
    """Map each (Service, port) that an Ingress names to a key that identifies the pods behind it.

    The key is (namespace, Service, port number), also if the Ingress refers to the port by name.
    """
    namespace = ingress.name.namespace
    services = ingress.manifest.services
    return {
        (name, port): (namespace, name, port_spellings(services.get(name, {}), port)[0])
        for name, port in dict.fromkeys(services_in(ingress.manifest.spec))
    }


def inheritable_affinity(pool: Options) -> Options:
    """Return the options with which another pool follows the sessions of a sticky `pool`."""
    if pool["sticky"][0]["by"] == "cookie":
        # The other pool honours the cookie, but does not set it.
        return {"sticky": pool["sticky"], "begins_sessions": False}
    return {"sticky": pool["sticky"], "balance": pool["balance"]}
