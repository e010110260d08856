"""Translates `ssl-passthrough`, without letting clients bypass a guard of the host.

With `ssl-passthrough`, the Service at the path `/` gets all TLS for the host, on the same port as
other hosts. Plain HTTP follows the usual routes. If the namespace has a login or an address list at
the host, or another namespace had the host first, the nodes end TLS and encrypt again. The object
then gets a note, and needs a certificate in `tls`. A host that a route of the listener names is
never passed through; routes without a host do not see such clients.
"""

from meshlb.kubernetes.challenges import is_solver
from meshlb.kubernetes.translation.drafts import Host, HostObject, Location, RouteDraft, service_of
from meshlb.kubernetes.translation.objects import (
    Finding,
)
from meshlb.kubernetes.translation.placement import target_of
from meshlb.kubernetes.translation.policy import blocked_networks


def add_passthrough(host: Host) -> None:
    """Pass TLS to the Service of the path `/`, if an object of its namespace asks for that."""
    root = next((e for e in host.locations if not e.match and "pool" in e.target), None)
    namespace = root.owner.name.namespace if root and host.name else None
    asking = []
    for each in host.objects:
        if each.annotations.flag("ssl-passthrough") and each.name.namespace != namespace:
            advice = "needs a host, and a Service of this namespace at its path /; ignored"
            each.annotations.add(Finding("ssl-passthrough", advice))
        elif each.annotations.flag("ssl-passthrough") and each.rejected is None:
            asking.append(each)
    if not (asking and root):
        return
    if obstacle := _obstacle_to_passthrough(host, root.owner.name.namespace):
        advice = f"{obstacle}, so the nodes terminate TLS and encrypt again"
        for each in asking:
            each.annotations.add(Finding("ssl-passthrough", advice))
        _encrypt_again(host, root.owner)
    elif key := service_of(root.path):
        host.passed_to = root.owner
        host.draft.passthrough = host.surroundings.service_pool(root.owner.ingress, *key, {})
        _note_passthrough(host, root)


def _note_passthrough(host: Host, root: Location) -> None:
    """Note the paths and annotations that no longer apply to TLS clients."""
    advice = f"{root.owner.name} gets all TLS for the host, so only plain HTTP gets here"
    for each in host.locations:
        if each.target != root.target and not host.is_exempt(each, "no-tls-redirect-locations"):
            each.owner.annotations.add(Finding(f"path {each.path.text}", advice))
    if root.owner.policy.options or root.owner.policy.cors or "sticky" in root.owner.pool:
        advice = "limits, headers and sticky sessions apply only to plain HTTP"
        root.owner.annotations.add(Finding("ssl-passthrough", advice))


def _obstacle_to_passthrough(host: Host, namespace: str) -> str:
    """Return why nodes have to see the requests for the host; empty if they need not."""
    if (oldest := host.objects[0].name).namespace != namespace:
        return f"{oldest} is older"
    if blocked_networks(host.config):
        return "clients could bypass `block-cidrs` of the ConfigMap"
    own = (each for each in host.objects if each.name.namespace == namespace)
    restricting = (each for each in own if each.restricts_access or each.restricts_host)
    owner = next((each for each in restricting if not is_solver(host.name, each.ingress)), None)
    return "" if owner is None else f"clients could bypass the access rule of {owner.name}"


def _encrypt_again(host: Host, owner: HostObject) -> None:
    """Let the paths of `owner` use TLS on both sides of the node."""
    owner.pool = {"tls": {"verify": False}, **owner.pool}
    owner.policy.forces_https = True
    pools: dict[tuple[str, str], str] = {}
    for each in host.locations:
        if each.owner is owner and "pool" in each.target:
            each.target = target_of(host, owner, each.path, each.match, pools)


def misdirected(host: Host, secure: list[RouteDraft]) -> list[RouteDraft]:
    """Return the HTTPS routes `secure`, with a 421 in place of those of a passthrough host.

    A browser may reuse its connection to another host with the same certificate. After a 421,
    it opens a new one with the right server name.
    """
    if not host.draft.passthrough:
        return secure
    refusal = RouteDraft(host.objects[0].name, "/", {"host": host.name, "refuse": 421})
    return [refusal, *(each for each in secure if each.options["host"] != host.name)]
