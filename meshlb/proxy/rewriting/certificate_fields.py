"""Keeps clients from forging the header fields that describe their certificates to a backend.

Suppose one route sets `Client-Cert`, replacing the client's value. The application cannot tell by
which route or listener a request came, so all other routes to its pool must remove that field. The
same holds for the route's login service, which may decide by the certificate.
"""

from collections.abc import Collection, Iterator, Mapping
from itertools import chain

from meshlb.config.schema import HeaderSettings, ListenerSettings, RouteSettings, Settings
from meshlb.core.protocols.http.fields import hyphenated
from meshlb.core.protocols.http.placeholders import find_certificate_placeholder
from meshlb.model import PoolName

IdentityFields = Mapping[PoolName, Collection[str]]
"""The certificate headers of each pool, in lower case with hyphens: `{"api": {"client-cert"}}`."""


def identity_fields_of(settings: Settings) -> IdentityFields:
    """Return, by pool, the header fields that a listener or site fills from client certificates."""
    fields_by_pool: dict[PoolName, set[str]] = {}
    # A site has the routes that Kubernetes objects give one host; `secure` are those for TLS. Any
    # site that checks client certificates is in `non_simple`.
    sites = (site for site in settings.sites.non_simple.values() if site.client_check)
    routes = (
        *(listener.routes for listener in settings.listeners),
        *(site.secure for site in sites),
    )
    sections: Iterator[ListenerSettings | RouteSettings] = chain(settings.listeners, *routes)
    for section in sections:
        if names := set(_certificate_field_names(section.headers)):
            auth = section.auth if isinstance(section, RouteSettings) else None
            for pool in (*section.pools, *([auth.pool] if auth else ())):
                fields_by_pool.setdefault(pool, set()).update(names)
    return fields_by_pool


def _certificate_field_names(headers: HeaderSettings) -> Iterator[str]:
    """Yield the names of the request fields that `headers` sets from a client's certificate."""
    for name, value in headers.set_request:
        if find_certificate_placeholder(value):
            normalised_name = hyphenated(name.encode()).decode()
            yield normalised_name
            # A backend that trusts `Client-Cert` may trust its companion too (RFC 9440 2.4).
            if normalised_name == "client-cert":
                yield "client-cert-chain"


def removing_identity_fields(route: RouteSettings, fields: IdentityFields) -> RouteSettings:
    """Return a copy of `route` that removes the certificate fields of its pools from requests."""
    names = sorted({name for pool in route.pools for name in fields.get(pool, ())})
    if not names:
        return route
    removed = {"remove_request": (*route.headers.remove_request, *names)}
    return route.model_copy(update={"headers": route.headers.model_copy(update=removed)})


def for_login_service(route: RouteSettings, fields: IdentityFields) -> HeaderSettings:
    """Return the header edits that keep forged certificate fields from the login service."""
    assert route.auth is not None
    return HeaderSettings.model_construct(
        set_request=tuple(
            (name, value)
            for name, value in route.headers.set_request
            if find_certificate_placeholder(value)
        ),
        remove_request=tuple(sorted(fields.get(route.auth.pool, ()))),
    )
