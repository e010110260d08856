"""Translates the objects of one host: reads them, and runs the further steps in order.

Host-wide settings, such as TLS and aliases, are read here, and size limits are checked.
"""

import re
from collections.abc import Mapping, Sequence
from typing import Final

from meshlb.config.schema import RouteSettings
from meshlb.config.schema.table import shortened
from meshlb.kubernetes.kinds import Name
from meshlb.kubernetes.translation import location_rewrites, snippets
from meshlb.kubernetes.translation.annotations import Annotations
from meshlb.kubernetes.translation.canary_paths import add_canaries
from meshlb.kubernetes.translation.client_certificates import SECRET, ClientCertificates
from meshlb.kubernetes.translation.config_map import ControllerConfig
from meshlb.kubernetes.translation.drafts import Host, HostDraft, HostObject
from meshlb.kubernetes.translation.logins import login_service, password_login
from meshlb.kubernetes.translation.objects import (
    OTHER_TLS,
    Finding,
    HostIngress,
    RejectedError,
    Surroundings,
    fault_of,
)
from meshlb.kubernetes.translation.passthrough import add_passthrough
from meshlb.kubernetes.translation.placement import add_locations, find_login_services
from meshlb.kubernetes.translation.policy import blocked_networks, policy_of
from meshlb.kubernetes.translation.routes import add_routes
from meshlb.kubernetes.translation.shared_affinity import share_affinity

PATHS_MAX: Final = 1_000
"""The most paths of one namespace at one host. Objects beyond it are rejected, newest first."""

ALIASED_PATHS_MAX: Final = 5_000
"""The most paths times host names, including aliases. Aliases beyond it are ignored."""

EXPRESSIONS_MAX: Final = 500
"""The most regular-expression paths of one namespace at one host."""

NETWORK_USES_MAX: Final = 100_000
"""The most networks and values for CORS of one object at one host, counted again for each path."""


def translate_host(
    name: str,
    objects: Sequence[HostIngress],
    surroundings: Surroundings,
    config: ControllerConfig,
    rejected: Mapping[Name, Finding],
) -> HostDraft:
    """Return the routes of the host `name`; an empty name stands for any host.

    Args:
        objects: the oldest one first.
        rejected: the objects that are already known to be faulty.
    """
    host = Host(name, surroundings, config)
    for ingress in objects:
        _read(host, ingress, rejected.get(ingress.name))
    if not host.objects:
        add_canaries(host)
        return host.draft
    location_rewrites.reject_unconfined(host)
    _read_tls(host)
    _read_client_certificates(host)
    _read_aliases(host)
    _limit_sizes(host)
    host.has_expressions = any(
        each.wants_expression(path.text) for each in host.objects for path in each.paths
    )
    share_affinity(host)
    add_locations(host)
    find_login_services(host)
    add_passthrough(host)
    add_canaries(host)
    # Combining a snippet with its path may reject an object, whose routes then change.
    while not add_routes(host):
        pass
    for each in host.objects:
        if each.rejected is None and each.paths:
            each.annotations.note_unused()
        host.draft.findings[each.name] = each.annotations.findings
        if each.rejected is not None:
            host.draft.rejected[each.name] = each.rejected
    return host.draft


def _read(host: Host, ingress: HostIngress, rejected: Finding | None) -> None:
    asked = Annotations(ingress.annotations, host.config.values)
    if asked.flag("canary"):
        if ingress.fault:
            host.draft.rejected[ingress.name] = Finding("the object", ingress.fault)
        else:
            host.canaries.append(HostObject(ingress, asked, None))
        return
    each = HostObject(ingress, asked, rejected, is_reviewed=host.surroundings.is_reviewed)
    host.objects.append(each)
    try:
        _read_annotations(host, each)
    except RejectedError as error:
        each.rejected = each.rejected or error.finding
    if not host.surroundings.is_reviewed and (access_rule := asked.unenforced):
        each.rejected = each.rejected or access_rule._replace(
            subject=f"meshlb cannot enforce {access_rule.subject}"
        )


def _read_annotations(host: Host, each: HostObject) -> None:
    ingress = each.ingress
    asked = each.annotations
    surroundings = host.surroundings
    if ingress.fault:
        raise RejectedError("the object", ingress.fault)
    if host.config.fault:
        raise RejectedError("the controller's ConfigMap", host.config.fault)
    blocked_networks(host.config)
    each.policy = policy_of(asked)
    if "limit" in each.policy.options:
        each.policy.options["limit"]["group"] = shortened(
            re.sub(r"[^\w.-]", "-", "_".join(each.name), flags=re.ASCII)
        )
    each.service = login_service(host.name, asked, host.config)
    each.policy.login = password_login(ingress, asked, surroundings)
    if each.service and each.policy.login:
        advice = "a route can ask for only one login, and there is a login service too"
        asked.note("auth-type", advice, is_access_rule=True)
        each.policy.login = {}
    if asked.flag("service-upstream") and not surroundings.is_in_cluster:
        asked.note("service-upstream", "a node with `kubernetes.api` connects to the pods")
    for name in filter(asked.has, snippets.ANNOTATIONS):
        if not surroundings.allows_snippets:
            raise RejectedError(name, "remove it, or set `kubernetes.allow_snippets`")
        each.snippets[name] = snippets.routes_of(name, ingress, asked, surroundings)


def _read_tls(host: Host) -> None:
    """Find out whether the host has TLS.

    ingress-nginx also redirects a host for which `tls` has nothing, to its default certificate.
    The conformance tests of Kubernetes expect plain HTTP there.
    """
    host.draft.has_tls = any(each.ingress.spec["tls"] for each in host.objects)
    for each in host.objects if host.name and not host.draft.has_tls else ():
        policy = each.policy
        if each.ingress.spec.get(OTHER_TLS) and policy.wants_https and not policy.forces_https:
            advice = "is not in `tls`, so its clients are not redirected to HTTPS"
            each.annotations.add(Finding(f"host {host.name}", advice))


def _read_client_certificates(host: Host) -> None:
    """Read `auth-tls-*` from the oldest object that has it, in the host's first namespace."""
    oldest = host.objects[0].name
    owner = None
    for each in (each for each in host.objects if each.annotations.has(SECRET)):
        if each.name.namespace != oldest.namespace and not host.surroundings.is_reviewed:
            advice = f"would apply to the whole host, but {oldest} is older; use another host"
            each.rejected = each.rejected or Finding(SECRET, advice)
        elif owner is None:
            owner = each
    if owner is None or owner.rejected is not None:
        return
    for each in host.objects:
        for name in each.annotations.differing(owner.annotations):
            if name.startswith("auth-tls-"):
                advice = (
                    f"ignored, because {owner.name} decides about the host's client certificates"
                )
                each.annotations.add(Finding(name, advice))
    try:
        demands = ClientCertificates(owner.ingress, owner.annotations, host.surroundings)
    except RejectedError as error:
        owner.rejected = error.finding
        return
    host.certificates = demands
    host.draft.client_check = demands.check
    if demands.for_tls and not (host.draft.has_tls or owner.policy.forces_https):
        advice = "the host is not in `tls`, so clients get in by plain HTTP without one"
        owner.annotations.note(SECRET, advice)


def _read_aliases(host: Host) -> None:
    if (owner := host.first_with("server-alias")) is None:
        return
    names = dict.fromkeys(owner.annotations.text("server-alias").lower().replace(",", " ").split())
    older = host.objects[: host.objects.index(owner) + 1]
    most = ALIASED_PATHS_MAX // max(1, sum(len(each.paths) for each in older)) - 1
    if len(names) > most:
        owner.annotations.add(Finding("server-alias", f"expected at most {max(most, 0)}; ignored"))
        return
    host.aliased_by = owner
    for name in names:
        if "*" in name.removeprefix("*.") or fault_of(RouteSettings, "host", name):
            advice = "expected a host name, or `*.` and a name; ignored"
            owner.annotations.add(Finding("server-alias", advice, name))
        elif name != host.name:
            host.aliases.append(name)


def _limit_sizes(host: Host) -> None:
    counts: dict[str, tuple[int, int]] = {}
    most = PATHS_MAX
    for each in host.objects if not host.surroundings.is_reviewed else ():
        if each is host.aliased_by:  # Its aliases take nothing from older objects.
            most = min(most, ALIASED_PATHS_MAX // (1 + len(host.aliases)))
        paths, expressions = counts.get(each.name.namespace, (0, 0))
        paths += len(each.paths) or 1
        expressions += sum(each.wants_expression(path.text) for path in each.paths)
        lists = each.policy.lists
        if paths > most or expressions > EXPRESSIONS_MAX:
            advice = (
                f"expected at most {most:,} of one namespace at a host, and among them "
                f"{EXPRESSIONS_MAX} regular expressions"
            )
            each.rejected = Finding("paths", advice)
            each.paths = []
            each.is_unplaced = True
            continue
        counts[each.name.namespace] = paths, expressions
        if sum(map(len, lists)) * len(each.paths) > NETWORK_USES_MAX:
            advice = f"expected at most {NETWORK_USES_MAX:,}, counted for each path"
            each.rejected = Finding("networks and values for CORS", advice)
