"""Lists all filters in their order, and builds the chain of filters for a route.

The order is the same in each phase of a request, and among the steps for the C fast path.
"""

from typing import Final

from meshlb.config.schema import RouteSettings
from meshlb.proxy.filters.body_limit import BodyLimit
from meshlb.proxy.filters.buffers import Buffers
from meshlb.proxy.filters.chain import NO_FILTERS, FilterChain
from meshlb.proxy.filters.client_certificate import ClientCertificate
from meshlb.proxy.filters.compression import Compression
from meshlb.proxy.filters.cookie_prefix import CookiePrefix
from meshlb.proxy.filters.cors import Cors
from meshlb.proxy.filters.error_pages import ErrorPage
from meshlb.proxy.filters.field_guard import FieldGuard, MethodGuard
from meshlb.proxy.filters.filter import Filter
from meshlb.proxy.filters.judged_host import JudgedHost
from meshlb.proxy.filters.login import Login
from meshlb.proxy.filters.prefix import Prefix
from meshlb.proxy.filters.rate_limit import RateLimit
from meshlb.proxy.filters.request_headers import RequestHeaders
from meshlb.proxy.filters.response_headers import ResponseHeaders
from meshlb.proxy.filters.retry import Retry
from meshlb.proxy.filters.rewrite import Rewrite
from meshlb.proxy.filters.time_limit import TimeLimit
from meshlb.proxy.filters.tracing import Tracing
from meshlb.proxy.route_parts.route_source import RouteSource

FILTERS: Final[tuple[type[Filter], ...]] = (
    # First, so that a refused request has a span, too.
    Tracing,
    # Before all filters that add headers, which it must not remove.
    FieldGuard,
    # These come before the header rules. The rules may replace `X-Forwarded-Host` and
    # `X-Forwarded-Prefix`, and `Prefix` must not rewrite a `Location` or cookie that they set.
    JudgedHost,
    Rewrite,
    Prefix,
    CookiePrefix,
    RequestHeaders,
    ResponseHeaders,
    ErrorPage,
    # Before the other filters that refuse requests, so that a client without a certificate does not
    # count towards a limit.
    ClientCertificate,
    MethodGuard,
    # After the header rules, whose CORS fields it replaces. Before the limits and the login,
    # because browsers send a preflight without credentials.
    Cors,
    # Before the rate limit, so that a request which is too large is not counted.
    BodyLimit,
    # Before the login, so that it also limits the guessing of passwords.
    RateLimit,
    # Before the login, so that the C code checks no password for a request that it has to hand over
    # to Python anyway.
    Buffers,
    # The last filter to admit a request, because it is the most expensive. After the header rules,
    # which must not change the fields that the login adds.
    Login,
    # The position of `Retry` does not matter: it decides before other filters see the response.
    Retry,
    TimeLimit,
    # Last, because the others need the uncompressed body.
    Compression,
)

_FACTORIES: Final = tuple(kind.for_route for kind in FILTERS)


def filters_of(settings: RouteSettings, source: RouteSource) -> FilterChain:
    """Return the filters that a route needs. Routes with the same filters share the chain."""
    filters = tuple(
        [
            route_filter
            for factory in _FACTORIES
            if (route_filter := factory(settings, source)) is not None
        ]
    )
    return source.shared(filters, FilterChain, *filters) if filters else NO_FILTERS


def ordered_chain(*filters: Filter | None) -> FilterChain:
    """Return a chain of `filters`, sorted by `FILTERS`. Any that are None are left out."""
    return FilterChain(*sorted(filter(None, filters), key=lambda each: FILTERS.index(type(each))))
