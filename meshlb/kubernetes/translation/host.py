"""Translates the Ingresses of one host into routes; `translate_host` is the package's entry point.

This module reads each Ingress's annotations and the host-wide settings, such as TLS and aliases,
checks the size limits, and runs the steps of the other modules in order. An Ingress that cannot be
translated safely is rejected: its paths answer 503.
"""

import re
from collections.abc import Mapping, Sequence
from typing import Final

from meshlb.config.schema import RouteSettings
from meshlb.config.schema.table import shorten_to_label
from meshlb.kubernetes.kinds import Name
from meshlb.kubernetes.translation.annotations import Annotations
from meshlb.kubernetes.translation.canary_paths import add_canaries
from meshlb.kubernetes.translation.client_certificates import (
    CA_SECRET_ANNOTATION,
    ClientCertificates,
)
from meshlb.kubernetes.translation.config_map import ControllerConfig
from meshlb.kubernetes.translation.drafts import HostDraft, HostState, IngressState, services_in
from meshlb.kubernetes.translation.locations import URL_SCHEMES
from meshlb.kubernetes.translation.login_pools import resolve_login_services
from meshlb.kubernetes.translation.logins import login_service, password_login
from meshlb.kubernetes.translation.objects import (
    HAS_OTHER_TLS,
    Finding,
    HostIngress,
    RejectedError,
    TranslationContext,
    schema_error,
)
from meshlb.kubernetes.translation.passthrough import add_passthrough
from meshlb.kubernetes.translation.placement import add_locations, has_regex_paths
from meshlb.kubernetes.translation.policy import blocked_networks, policy_of
from meshlb.kubernetes.translation.routes import add_routes
from meshlb.kubernetes.translation.shared_affinity import share_affinity
from meshlb.kubernetes.translation.snippets import blocks, directives

PATHS_MAX: Final = 1_000
"""The most paths of one namespace at one host. Ingresses beyond it are rejected, newest first."""

ALIASED_PATHS_MAX: Final = 5_000
"""The limit on the number of paths multiplied by the number of host names, including aliases.
Aliases beyond it are ignored.
"""

REGEX_PATHS_MAX: Final = 500
"""The most regular-expression paths of one namespace at one host."""

LIST_ENTRIES_MAX: Final = 100_000
"""The most entries in the address and CORS lists of one Ingress at one host, multiplied by its
number of paths, since each path repeats these lists.
"""

_is_word: Final = re.compile(r"[\w.-]+", re.ASCII).fullmatch


def translate_host(
    name: str,
    manifests: Sequence[HostIngress],
    context: TranslationContext,
    config: ControllerConfig,
    rejected: Mapping[Name, Finding],
) -> HostDraft:
    """Return the routes of the host `name`; an empty name stands for any host.

    Args:
        manifests: the Ingresses that have this host, the oldest one first.
        context: creates pools and files for the caller, a running node or `meshlb import`.
        config: the settings in the controller's ConfigMap.
        rejected: the Ingresses that are already known to be faulty, each with the reason.
    """
    host = HostState(name, context, config)
    for manifest in manifests:
        _add_ingress(host, manifest, rejected.get(manifest.name))
    if not host.ingresses:
        # A canary takes a share of the traffic of an ordinary Ingress, which is its primary.
        add_canaries(host)  # Any canaries have no primary, which this reports.
        return host.draft

    _read_tls(host)
    _read_client_certificates(host)
    _read_aliases(host)
    _enforce_size_limits(host)
    # In ingress-nginx, one Ingress can turn all paths of its host into regular expressions.
    host.has_regex_paths = has_regex_paths(host)

    # Ingresses with the same pods share their sticky sessions; then each path gets its pool.
    share_affinity(host)
    add_locations(host)
    add_passthrough(host)
    resolve_login_services(host)
    add_canaries(host)
    # Passthrough and canaries may have changed where the requests of a location go.
    for location in host.locations:
        if location.served_by is not None:
            location.target = location.served_by.target
            location.canary = location.served_by.canary
    # Building the routes may reject an Ingress, if its snippet conflicts with a path. That changes
    # its routes, so repeat until no further Ingress is rejected.
    while not add_routes(host):
        pass

    for ingress in host.ingresses:
        if ingress.rejection is None and ingress.paths:
            ingress.annotations.warn_about_unused()
        host.draft.findings[ingress.name] = ingress.annotations.findings
        if ingress.rejection is not None:
            host.draft.rejected[ingress.name] = ingress.rejection
    return host.draft


def _add_ingress(host: HostState, manifest: HostIngress, rejection: Finding | None) -> None:
    """Add an Ingress to `host`, as a canary or an ordinary one, and reject it if it is faulty."""
    annotations = Annotations(manifest.annotations, host.config.values)
    if annotations.flag("canary"):
        if manifest.fault:
            host.draft.rejected[manifest.name] = Finding("the object", manifest.fault)
        else:
            host.canaries.append(IngressState(manifest, annotations, None))
        return

    ingress = IngressState(manifest, annotations, rejection, host.context.read_hash_key)
    host.ingresses.append(ingress)
    try:
        _read_annotations(host, ingress)
    except RejectedError as error:
        ingress.rejection = ingress.rejection or error.finding

    # On a node, no operator reviews the warnings, so an unenforceable access rule must fail closed.
    if not host.context.is_import and (access_rule := annotations.unenforceable_rule):
        ingress.rejection = ingress.rejection or access_rule._replace(
            subject=f"meshlb cannot enforce {access_rule.subject}"
        )


def _read_annotations(host: HostState, ingress: IngressState) -> None:
    """Fill in the policy, the login and the snippets of an Ingress, or raise `RejectedError`.

    The policy has the rules for each of its paths, such as redirects, address lists and limits.
    Snippets are annotations with raw nginx directives.
    """
    manifest = ingress.manifest
    annotations = ingress.annotations
    context = host.context
    if manifest.fault:
        raise RejectedError("the object", manifest.fault)
    if host.config.fault:
        raise RejectedError("the controller's ConfigMap", host.config.fault)
    blocked_networks(host.config)  # Called only to raise if `block-cidrs` is invalid.

    ingress.policy = policy_of(annotations)
    if "limit" in ingress.policy.options:
        # The routes of an Ingress share one rate limit, in a group that is named after it.
        ingress.policy.options["limit"]["group"] = shorten_to_label(
            re.sub(r"[^\w.-]", "-", "_".join(ingress.name), flags=re.ASCII)
        )

    ingress.login_service = login_service(host.name, annotations, host.config)
    # Snippets come before the Secret, whose absence in an import must not hide their faults.
    for name in filter(annotations.has, directives.ANNOTATIONS):
        if not context.allows_snippets:
            raise RejectedError(name, "remove it, or set `kubernetes.allow_snippets`")
        variables = _location_variables(manifest) if name == directives.LOCATION_SNIPPET else {}
        snippet = ingress.snippets[name] = blocks.translate(name, annotations, variables)
        if snippet.login is not None:
            snippet.auth = snippet.login.auth_with_own_pool(manifest, context)
    ingress.policy.login = password_login(manifest, annotations, context)
    if ingress.login_service and ingress.policy.login:
        advice = "a route can ask for only one login, and there is a login service too"
        annotations.warn("auth-type", advice, is_access_rule=True)
        ingress.policy.login = {}

    if annotations.flag("service-upstream") and not context.is_in_cluster:
        annotations.warn("service-upstream", "a node with `kubernetes.api` connects to the pods")
    for name in ingress.snippets:
        _warn_about_snippet_conflicts(ingress, name)


def _location_variables(ingress: HostIngress) -> Mapping[str, str]:
    """Return the variables that ingress-nginx sets in a location, if all paths agree on them."""
    variables = {"namespace": ingress.name.namespace, "ingress_name": ingress.name.name}
    services = {*services_in(ingress.spec)}
    for index, variable in enumerate(("service_name", "service_port")):
        if len(values := {service_port[index] for service_port in services}) == 1:
            variables[variable] = values.pop()
    if len(services) == 1:
        upstream = "-".join((ingress.name.namespace, *services.pop()))
        variables |= {"proxy_upstream_name": upstream, "proxy_host": upstream}
    return {variable: value for variable, value in variables.items() if _is_word(value)}


def _warn_about_snippet_conflicts(ingress: IngressState, name: str) -> None:
    """Warn where nginx combines the snippet `name` with other annotations, and meshlb does not."""
    annotations = ingress.annotations
    policy = ingress.policy
    top_level = directives.read(name, annotations.text(name))
    has_own_rule = policy.login or ingress.login_service or policy.allowed or policy.denied
    has_snippet_rule = any(each.name in ("deny", "auth_request") for each in top_level)
    if policy.satisfies_any and has_own_rule and has_snippet_rule:
        advice = (
            "`satisfy: any` does not span a snippet and annotations, so clients must pass the rules"
            " of both; use `satisfy` with `allowlist-source-range`"
        )
        annotations.add_finding(Finding(name, advice))
    redirects = policy.redirect or annotations.text("rewrite-target").startswith(URL_SCHEMES)
    if name == directives.LOCATION_SNIPPET and redirects:
        annotations.add_finding(Finding(name, "has no effect next to the object's redirect"))


def _read_tls(host: HostState) -> None:
    """Find out whether the host has TLS, and warn where ingress-nginx would redirect to HTTPS.

    If an Ingress has `tls`, but not for this host, ingress-nginx redirects to HTTPS anyway, with
    its default certificate. meshlb serves plain HTTP, as Kubernetes' conformance tests expect.
    """
    host.draft.has_tls = any(ingress.manifest.spec["tls"] for ingress in host.ingresses)
    if not host.name or host.draft.has_tls:
        return
    for ingress in host.ingresses:
        policy = ingress.policy
        if (
            ingress.manifest.spec.get(HAS_OTHER_TLS)
            and policy.wants_https
            and not policy.forces_https
        ):
            advice = "is not in `tls`, so its clients are not redirected to HTTPS"
            ingress.annotations.add_finding(Finding(f"host {host.name}", advice))


def _read_client_certificates(host: HostState) -> None:
    """Read the host-wide annotations `auth-tls-*` from the oldest Ingress that has them.

    On a node, only the namespace of the host's oldest Ingress may set them. An Ingress of another
    namespace that tries to is rejected.
    """
    oldest = host.ingresses[0].name
    owner = None
    annotated = (
        ingress for ingress in host.ingresses if ingress.annotations.has(CA_SECRET_ANNOTATION)
    )
    for ingress in annotated:
        if ingress.name.namespace != oldest.namespace and not host.context.is_import:
            advice = f"would apply to the whole host, but {oldest} is older; use another host"
            ingress.rejection = ingress.rejection or Finding(CA_SECRET_ANNOTATION, advice)
        elif owner is None:
            owner = ingress
    if owner is None or owner.rejection is not None:
        return

    for ingress in host.ingresses:
        for name in ingress.annotations.names_differing_from(owner.annotations):
            if name.startswith("auth-tls-"):
                advice = (
                    f"ignored, because {owner.name} decides about the host's client certificates"
                )
                ingress.annotations.add_finding(Finding(name, advice))

    try:
        requirements = ClientCertificates(owner.manifest, owner.annotations, host.context)
    except RejectedError as error:
        owner.rejection = error.finding
        return
    host.client_certificates = requirements
    host.draft.client_check = requirements.tls_options
    if requirements.no_certificate_routes and not (host.draft.has_tls or owner.policy.forces_https):
        advice = "the host is not in `tls`, so clients get in by plain HTTP without one"
        owner.annotations.warn(CA_SECRET_ANNOTATION, advice)


def _read_aliases(host: HostState) -> None:
    """Read the host's further names from the oldest Ingress that has `server-alias`."""
    if (owner := host.oldest_with_annotation("server-alias")) is None:
        return
    names = dict.fromkeys(owner.annotations.text("server-alias").lower().replace(",", " ").split())

    # Each alias repeats all routes. Newer Ingresses are left to `_enforce_size_limits`.
    owner_and_older = host.ingresses[: host.ingresses.index(owner) + 1]
    path_count = max(1, sum(len(ingress.paths) for ingress in owner_and_older))
    aliases_max = ALIASED_PATHS_MAX // path_count - 1  # One name is the host's own.
    if len(names) > aliases_max:
        advice = f"expected at most {max(aliases_max, 0)}; ignored"
        owner.annotations.add_finding(Finding("server-alias", advice))
        return

    host.alias_owner = owner
    for name in names:
        if "*" in name.removeprefix("*.") or schema_error(RouteSettings, "host", name):
            advice = "expected a host name, or `*.` and a name; ignored"
            owner.annotations.add_finding(Finding("server-alias", advice, name))
        elif name != host.name:
            host.aliases.append(name)


def _enforce_size_limits(host: HostState) -> None:
    """Reject the Ingresses that exceed a size limit. An import has no such limits."""
    # For each namespace: how many paths it has so far, and how many are regular expressions.
    counts: dict[str, tuple[int, int]] = {}
    paths_max = PATHS_MAX
    if host.context.is_import:
        return

    for ingress in host.ingresses:
        if ingress is host.alias_owner:  # Its aliases do not lower the limit for older Ingresses.
            paths_max = min(paths_max, ALIASED_PATHS_MAX // (1 + len(host.aliases)))
        path_count, regex_count = counts.get(ingress.name.namespace, (0, 0))
        path_count += len(ingress.paths) or 1
        regex_count += sum(ingress.wants_regex(path.text) for path in ingress.paths)
        repeated_lists = ingress.policy.repeated_lists
        if path_count > paths_max or regex_count > REGEX_PATHS_MAX:
            advice = (
                f"expected at most {paths_max:,} of one namespace at a host, and among them "
                f"{REGEX_PATHS_MAX} regular expressions"
            )
            ingress.rejection = Finding("paths", advice)
            # Even a 503 route for each of its paths would exceed the limit.
            ingress.paths = []
            ingress.has_unrouted_paths = True  # The host's unmatched requests then get 503.
            continue

        counts[ingress.name.namespace] = path_count, regex_count
        if sum(map(len, repeated_lists)) * len(ingress.paths) > LIST_ENTRIES_MAX:
            advice = f"expected at most {LIST_ENTRIES_MAX:,}, counted for each path"
            ingress.rejection = Finding("networks and values for CORS", advice)
