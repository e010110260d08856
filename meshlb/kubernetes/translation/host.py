"""Translates the Ingresses of one host into routes; `translate_host` is the package's entry point.

This module reads each Ingress's annotations and the host-wide settings, such as TLS and aliases,
checks the size limits, and runs the steps of the other modules in order. An Ingress that cannot be
translated safely is rejected: its paths answer 503.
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
"""The most paths of one namespace at one host. Ingresses beyond it are rejected, newest first."""

ALIASED_PATHS_MAX: Final = 5_000
"""The limit on the number of paths multiplied by the number of host names, including aliases.
Aliases beyond it are ignored.
"""

EXPRESSIONS_MAX: Final = 500
"""The most regular-expression paths of one namespace at one host."""

NETWORK_USES_MAX: Final = 100_000
"""The most entries in the address and CORS lists of one Ingress at one host, multiplied by its
number of paths, since each path repeats these lists.
"""


def translate_host(
    name: str,
    manifests: Sequence[HostIngress],
    context: Surroundings,
    config: ControllerConfig,
    rejected: Mapping[Name, Finding],
) -> HostDraft:
    """Return the routes of the host `name`; an empty name stands for any host.

    Args:
        manifests: the Ingresses that have this host, the oldest one first.
        rejected: the Ingresses that are already known to be faulty, each with the reason.
    """
    host = Host(name, context, config)
    for manifest in manifests:
        _read(host, manifest, rejected.get(manifest.name))
    if not host.objects:
        add_canaries(host)  # Any canaries have no primary, which this reports.
        return host.draft

    location_rewrites.reject_unconfined(host)
    _read_tls(host)
    _read_client_certificates(host)
    _read_aliases(host)
    _limit_sizes(host)
    # In ingress-nginx, one Ingress can turn all paths of its host into regular expressions.
    host.has_expressions = any(
        ingress.wants_expression(path.text) for ingress in host.objects for path in ingress.paths
    )

    share_affinity(host)
    add_locations(host)
    find_login_services(host)
    add_passthrough(host)
    add_canaries(host)
    # Building the routes may reject an Ingress, if its snippet conflicts with a path. That changes
    # its routes, so repeat until no further Ingress is rejected.
    while not add_routes(host):
        pass

    for ingress in host.objects:
        if ingress.rejected is None and ingress.paths:
            ingress.annotations.note_unused()
        host.draft.findings[ingress.name] = ingress.annotations.findings
        if ingress.rejected is not None:
            host.draft.rejected[ingress.name] = ingress.rejected
    return host.draft


def _read(host: Host, manifest: HostIngress, rejection: Finding | None) -> None:
    """Add an Ingress to `host`, as a canary or an ordinary one, and reject it if it is faulty."""
    annotations = Annotations(manifest.annotations, host.config.values)
    if annotations.flag("canary"):
        if manifest.fault:
            host.draft.rejected[manifest.name] = Finding("the object", manifest.fault)
        else:
            host.canaries.append(HostObject(manifest, annotations, None))
        return

    ingress = HostObject(
        manifest, annotations, rejection, is_reviewed=host.surroundings.is_reviewed
    )
    host.objects.append(ingress)
    try:
        _read_annotations(host, ingress)
    except RejectedError as error:
        ingress.rejected = ingress.rejected or error.finding

    # On a node, no operator reviews the warnings, so an unenforceable access rule must fail closed.
    if not host.surroundings.is_reviewed and (access_rule := annotations.unenforced):
        ingress.rejected = ingress.rejected or access_rule._replace(
            subject=f"meshlb cannot enforce {access_rule.subject}"
        )


def _read_annotations(host: Host, ingress: HostObject) -> None:
    """Fill in the policy, the login and the snippets of an Ingress, or raise `RejectedError`."""
    manifest = ingress.ingress
    annotations = ingress.annotations
    context = host.surroundings
    if manifest.fault:
        raise RejectedError("the object", manifest.fault)
    if host.config.fault:
        raise RejectedError("the controller's ConfigMap", host.config.fault)
    blocked_networks(host.config)  # Called only to raise if `block-cidrs` is invalid.

    ingress.policy = policy_of(annotations)
    if "limit" in ingress.policy.options:
        # The routes of an Ingress share one rate limit, in a group that is named after it.
        ingress.policy.options["limit"]["group"] = shortened(
            re.sub(r"[^\w.-]", "-", "_".join(ingress.name), flags=re.ASCII)
        )

    ingress.service = login_service(host.name, annotations, host.config)
    ingress.policy.login = password_login(manifest, annotations, context)
    if ingress.service and ingress.policy.login:
        advice = "a route can ask for only one login, and there is a login service too"
        annotations.note("auth-type", advice, is_access_rule=True)
        ingress.policy.login = {}

    if annotations.flag("service-upstream") and not context.is_in_cluster:
        annotations.note("service-upstream", "a node with `kubernetes.api` connects to the pods")
    for name in filter(annotations.has, snippets.ANNOTATIONS):
        if not context.allows_snippets:
            raise RejectedError(name, "remove it, or set `kubernetes.allow_snippets`")
        ingress.snippets[name] = snippets.routes_of(name, manifest, annotations, context)


def _read_tls(host: Host) -> None:
    """Find out whether the host has TLS, and warn where ingress-nginx would redirect to HTTPS.

    If an Ingress has `tls`, but not for this host, ingress-nginx redirects to HTTPS anyway, with
    its default certificate. meshlb serves plain HTTP, as Kubernetes' conformance tests expect.
    """
    host.draft.has_tls = any(ingress.ingress.spec["tls"] for ingress in host.objects)
    if not host.name or host.draft.has_tls:
        return
    for ingress in host.objects:
        policy = ingress.policy
        if ingress.ingress.spec.get(OTHER_TLS) and policy.wants_https and not policy.forces_https:
            advice = "is not in `tls`, so its clients are not redirected to HTTPS"
            ingress.annotations.add(Finding(f"host {host.name}", advice))


def _read_client_certificates(host: Host) -> None:
    """Read the host-wide annotations `auth-tls-*` from the oldest Ingress that has them.

    On a node, only the namespace of the host's oldest Ingress may set them. An Ingress of another
    namespace that tries to is rejected.
    """
    oldest = host.objects[0].name
    owner = None
    annotated = (ingress for ingress in host.objects if ingress.annotations.has(SECRET))
    for ingress in annotated:
        if ingress.name.namespace != oldest.namespace and not host.surroundings.is_reviewed:
            advice = f"would apply to the whole host, but {oldest} is older; use another host"
            ingress.rejected = ingress.rejected or Finding(SECRET, advice)
        elif owner is None:
            owner = ingress
    if owner is None or owner.rejected is not None:
        return

    for ingress in host.objects:
        for name in ingress.annotations.differing(owner.annotations):
            if name.startswith("auth-tls-"):
                advice = (
                    f"ignored, because {owner.name} decides about the host's client certificates"
                )
                ingress.annotations.add(Finding(name, advice))

    try:
        requirements = ClientCertificates(owner.ingress, owner.annotations, host.surroundings)
    except RejectedError as error:
        owner.rejected = error.finding
        return
    host.certificates = requirements
    host.draft.client_check = requirements.check
    if requirements.for_tls and not (host.draft.has_tls or owner.policy.forces_https):
        advice = "the host is not in `tls`, so clients get in by plain HTTP without one"
        owner.annotations.note(SECRET, advice)


def _read_aliases(host: Host) -> None:
    """Read the host's further names from the oldest Ingress that has `server-alias`."""
    if (owner := host.first_with("server-alias")) is None:
        return
    names = dict.fromkeys(owner.annotations.text("server-alias").lower().replace(",", " ").split())

    # Each alias repeats all routes. Newer Ingresses are left to `_limit_sizes`.
    owner_and_older = host.objects[: host.objects.index(owner) + 1]
    path_count = max(1, sum(len(ingress.paths) for ingress in owner_and_older))
    aliases_max = ALIASED_PATHS_MAX // path_count - 1  # One name is the host's own.
    if len(names) > aliases_max:
        advice = f"expected at most {max(aliases_max, 0)}; ignored"
        owner.annotations.add(Finding("server-alias", advice))
        return

    host.aliased_by = owner
    for name in names:
        if "*" in name.removeprefix("*.") or fault_of(RouteSettings, "host", name):
            advice = "expected a host name, or `*.` and a name; ignored"
            owner.annotations.add(Finding("server-alias", advice, name))
        elif name != host.name:
            host.aliases.append(name)


def _limit_sizes(host: Host) -> None:
    """Reject the Ingresses that exceed a size limit. An import has no such limits."""
    # For each namespace: how many paths it has so far, and how many are regular expressions.
    counts: dict[str, tuple[int, int]] = {}
    paths_max = PATHS_MAX
    if host.surroundings.is_reviewed:
        return

    for ingress in host.objects:
        if ingress is host.aliased_by:  # Its aliases do not lower the limit for older Ingresses.
            paths_max = min(paths_max, ALIASED_PATHS_MAX // (1 + len(host.aliases)))
        path_count, regex_count = counts.get(ingress.name.namespace, (0, 0))
        path_count += len(ingress.paths) or 1
        regex_count += sum(ingress.wants_expression(path.text) for path in ingress.paths)
        repeated_lists = ingress.policy.lists
        if path_count > paths_max or regex_count > EXPRESSIONS_MAX:
            advice = (
                f"expected at most {paths_max:,} of one namespace at a host, and among them "
                f"{EXPRESSIONS_MAX} regular expressions"
            )
            ingress.rejected = Finding("paths", advice)
            # Even a 503 route for each of its paths would exceed the limit.
            ingress.paths = []
            ingress.is_unplaced = True
            continue

        counts[ingress.name.namespace] = path_count, regex_count
        if sum(map(len, repeated_lists)) * len(ingress.paths) > NETWORK_USES_MAX:
            advice = f"expected at most {NETWORK_USES_MAX:,}, counted for each path"
            ingress.rejected = Finding("networks and values for CORS", advice)
