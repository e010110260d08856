"""Lets an Ingress without sticky sessions inherit them from another one with the same pods.

In ingress-nginx, affinity belongs to a port of a Service. If `/app` has `affinity: cookie` and
another object's `/api` uses the same port, both honor the cookie, but only `/app` sets it.

If a client's first requests reach the port by name and by number at once, it may get two sessions.
"""

from contextlib import suppress

from meshlb.kubernetes.translation.drafts import Host, HostObject, services_in, spellings_of
from meshlb.kubernetes.translation.objects import SERVICE_UPSTREAM, Finding, Options, RejectedError


def share_affinity(host: Host) -> None:
    """Fill in `HostObject.inherited`, from the oldest object with affinity for each port."""
    sticky: dict[tuple[str, ...], HostObject] = {}
    others: list[HostObject] = []
    for each in host.objects if len(host.objects) > 1 or host.objects[0].ingress.affinity else ():
        with suppress(RejectedError):  # It is raised again for the object's first path.
            if each.rejected is not None or each.policy.redirect:
                continue
            if "sticky" in each.pool:
                for pods in _pods_of(each).values():
                    sticky.setdefault(pods, each)
            elif not each.pool.keys() & {SERVICE_UPSTREAM, "hash_by"}:
                others.append(each)
                each.inherited.update((each.ingress.affinity or {}).items())
    for each in others if sticky else ():
        for key, pods in _pods_of(each).items():
            if (first := sticky.get(pods)) is None:
                continue
            if host.surroundings.is_reviewed:
                advice = f"has sticky sessions in {first.name}; use its pool to follow them here"
                each.annotations.add(Finding(f"service {key[0]}", advice))
            else:
                each.inherited[key] = affinity_in(first.pool)
    for each in others:
        _keep_replaced_pools(host, each)


def _keep_replaced_pools(host: Host, each: HostObject) -> None:
    """Drop inherited affinity if the file defines the pool, as affinity would rename that pool."""
    for key in [*filter(None, each.inherited)]:
        if host.surroundings.is_replaced(each.ingress, *key, each.pool):
            del each.inherited[key]
            advice = "its pool is in the nodes' file, so it follows no other object's affinity"
            each.annotations.add(Finding(f"service {key[0]}", advice))


def _pods_of(each: HostObject) -> dict[tuple[str, str], tuple[str, ...]]:
    """Return the namespace, name and port number for each Service and port that an object names."""
    namespace = each.name.namespace
    known = each.ingress.services
    return {
        (name, port): (namespace, name, spellings_of(known.get(name, {}), port)[0])
        for name, port in dict.fromkeys(services_in(each.ingress.spec))
    }


def affinity_in(pool: Options) -> Options:
    """Return the options with which another pool follows the sessions of a sticky `pool`."""
    if pool["sticky"][0]["by"] == "cookie":
        return {"sticky": pool["sticky"], "begins_sessions": False}
    return {"sticky": pool["sticky"], "balance": pool["balance"]}
