"""Keeps clients from forging the header fields that describe their certificates to a backend.

Suppose one route sets `Client-Cert`, replacing the client's value. The application cannot tell by
which route or listener a request came, so all other routes to its pool must remove that field. The
same holds for the route's login service, which may decide by the certificate.
"""

from collections.abc import Collection, Iterator, Mapping
from itertools import chain

from meshlb.config.schema import HeaderSettings, ListenerSettings, RouteSettings, Settings
from meshlb.core.protocols.http.fields import hyphenated
from meshlb.core.protocols.http.placeholders import names_certificate
from meshlb.model import PoolName

IdentityFields = Mapping[PoolName, Collection[str]]
"""The certificate headers of each pool, in `hyphenated` form: `{"api": {"client-cert"}}`."""


def identity_fields_of(settings: Settings) -> IdentityFields:
    """Return the fields that any listener or site fills from certificates."""
    found: dict[PoolName, set[str]] = {}
    sites = (site for site in settings.sites.special.values() if site.client_check)
    routes = (*(each.routes for each in settings.listeners), *(site.secure for site in sites))
    owners: Iterator[ListenerSettings | RouteSettings] = chain(settings.listeners, *routes)
    for owner in owners:
        if names := set(_names_in(owner.headers)):
            auth = owner.auth if isinstance(owner, RouteSettings) else None
            for pool in (*owner.pools, *([auth.pool] if auth else ())):
                found.setdefault(pool, set()).update(names)
    return found


def _names_in(headers: HeaderSettings) -> Iterator[str]:
    for name, value in headers.set_request:
        if names_certificate(value):
            yield (folded := hyphenated(name.encode()).decode())
            if folded == "client-cert":
                yield "client-cert-chain"  # RFC 9440 2.4


def withholding(route: RouteSettings, fields: IdentityFields) -> RouteSettings:
    """Return `route` so that it removes the identity fields of its pools from requests."""
    names = sorted({name for pool in route.pools for name in fields.get(pool, ())})
    if not names:
        return route
    removed = {"remove_request": (*route.headers.remove_request, *names)}
    return route.model_copy(update={"headers": route.headers.model_copy(update=removed)})


def for_login_service(route: RouteSettings, fields: IdentityFields) -> HeaderSettings:
    """Return the header edits that keep forged certificate fields from the login service."""
    assert route.auth is not None
    return HeaderSettings.model_construct(
        set_request=tuple(each for each in route.headers.set_request if names_certificate(each[1])),
        remove_request=tuple(sorted(fields.get(route.auth.pool, ()))),
    )
