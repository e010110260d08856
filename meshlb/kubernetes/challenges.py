"""Recognises the objects that answer ACME HTTP-01 challenges, such as cert-manager's solvers.

A solver is a temporary Ingress or HTTPRoute for `/.well-known/acme-challenge/TOKEN`, often in
another namespace than the host's other objects. It gets only those paths: it does not become the
owner of its host, and other requests for the host still go to a matching wildcard.

With `kubernetes.shared_hosts` off, a solver must be in the namespace that owns the host, or in that
of the Gateway.
"""

import re
from dataclasses import replace
from typing import Final

from meshlb.config.schema import RouteSettings
from meshlb.config.schema.sites import Site
from meshlb.kubernetes.translation.annotations import PREFIXES
from meshlb.kubernetes.translation.config_map import ACME_CHALLENGE_PATH
from meshlb.kubernetes.translation.locations import paths_in
from meshlb.kubernetes.translation.objects import HostIngress

_SOLVER_ANNOTATIONS: Final = (
    *("allowlist-source-range", "whitelist-source-range", "enable-global-auth"),
    *("ssl-redirect", "force-ssl-redirect", "service-upstream"),
)
"""The annotations that a solver may have, as they apply only to its own paths."""

_is_token_path = re.compile(rf"{re.escape(ACME_CHALLENGE_PATH)}/[\w-]+", re.ASCII).fullmatch


def is_challenge(route: RouteSettings) -> bool:
    """Return whether a route matches exactly the path of one ACME token, without a rewrite."""
    return bool(route.exact and not route.rewrite and _is_token_path(route.path or ""))


def is_solver(host: str, ingress: HostIngress) -> bool:
    """Return whether `ingress`, the part of an Ingress for `host`, serves only ACME challenges."""
    if not host or "*" in host or ingress.spec["tls"] or "defaultBackend" in ingress.spec:
        return False
    annotation_names = (
        key.rpartition("/")[2] for key in ingress.annotations if key.startswith(PREFIXES)
    )
    return (
        any(paths_in(ingress.spec))
        and all(_is_token_path(path.text) for path in paths_in(ingress.spec))
        and all(name in _SOLVER_ANNOTATIONS for name in annotation_names)
    )


def with_challenges(site: Site | None, challenges: Site | None) -> Site | None:
    """Return `site` with the HTTP and HTTPS routes of `challenges` inserted before its own.

    A site has the routes and certificates of one host. If `site` is None, the result is marked so
    that other requests go to the site that would match without it.
    """
    if challenges is None or not (challenges.plain or challenges.secure):
        return site
    site = site or Site(has_only_challenges=True)
    return replace(
        site, plain=challenges.plain + site.plain, secure=challenges.secure + site.secure
    )
