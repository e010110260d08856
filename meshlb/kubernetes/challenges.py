"""Recognizes the objects that answer ACME challenges, such as the solvers of cert-manager.

A solver is a temporary Ingress or route for `/.well-known/acme-challenge/TOKEN`, often in another
namespace than the site. It gets only those paths: it neither claims its host nor hides a wildcard.

With `shared_hosts` off, it must be in the namespace of the host or of the Gateway.
"""

import re
from dataclasses import replace
from typing import Final

from meshlb.config.schema import RouteSettings
from meshlb.config.schema.sites import Site
from meshlb.kubernetes.translation.annotations import PREFIXES
from meshlb.kubernetes.translation.config_map import CHALLENGES
from meshlb.kubernetes.translation.locations import paths_in
from meshlb.kubernetes.translation.objects import HostIngress

_HARMLESS: Final = (
    *("allowlist-source-range", "whitelist-source-range", "enable-global-auth"),
    *("ssl-redirect", "force-ssl-redirect", "service-upstream"),
)
"""The annotations that a solver may have, as they apply only to its own paths."""

_is_token_path = re.compile(rf"{re.escape(CHALLENGES)}/[\w-]+", re.ASCII).fullmatch


def is_challenge(route: RouteSettings) -> bool:
    """Return whether a route is for the path of one token, and leaves that path as it is."""
    return bool(route.exact and not route.rewrite and _is_token_path(route.path or ""))


def is_solver(host: str, part: HostIngress) -> bool:
    """Return whether an Ingress serves only ACME challenge paths at `host`."""
    if not host or "*" in host or part.spec["tls"] or "defaultBackend" in part.spec:
        return False
    asked = (key.rpartition("/")[2] for key in part.annotations if key.startswith(PREFIXES))
    return (
        any(paths_in(part.spec))
        and all(_is_token_path(each.text) for each in paths_in(part.spec))
        and all(each in _HARMLESS for each in asked)
    )


def with_challenges(site: Site | None, challenges: Site | None) -> Site | None:
    """Return `site` with the routes of `challenges` before its own."""
    if challenges is None or not (challenges.plain or challenges.secure):
        return site
    site = site or Site(has_only_challenges=True)
    return replace(
        site, plain=challenges.plain + site.plain, secure=challenges.secure + site.secure
    )
