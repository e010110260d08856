"""The routes of the admin API that show the listeners, and where they send a request.

A lockdown is the time while stolen cluster secrets are being replaced.
"""

import dataclasses
from collections.abc import Mapping, Sequence
from typing import Literal, TypedDict

from meshlb.admin.call import Call
from meshlb.admin.commands.certificate_states import certificate_states
from meshlb.admin.commands.listeners import listener_view
from meshlb.admin.guard import token_of
from meshlb.admin.refusals import bad_request
from meshlb.admin.route import EVERYTHING, LIMIT_RANGE, MATCH_PARAMETER, READ, Parameter, route
from meshlb.config.certificates.dates import utc_now
from meshlb.config.redaction import redact
from meshlb.net.sockets.tcp import is_ip
from meshlb.node.config.acquired_dates import acme_expiries
from meshlb.proxy.routing.routes_from_settings import all_routes
from meshlb.views import (
    CertificateFileView,
    ListenerView,
    RouteView,
    iso_time,
)


class ListenerList(TypedDict):
    """The listeners of this node, and its certificates."""

    listeners: Sequence[ListenerView]
    certificate_files: Sequence[CertificateFileView]
    certificate_states: Mapping[str, str]
    """`valid`, `expiring`, `expired` or `invalid` (not valid yet), as the findings judge it. The
    key is the file, or the names of a certificate from ACME, joined by commas."""


@route(
    "GET",
    "/v1/listeners",
    role=READ,
    query=[MATCH_PARAMETER, Parameter("limit", LIMIT_RANGE, "The most routes of each listener.")],
    allowed_in_lockdown=True,
)
async def _listeners(call: Call) -> ListenerList:
    """List the listeners and their routes."""
    serving = call.serving
    match = call.filter_text()
    limit = call.limit()
    plane = serving.plane
    counters = serving.counters().proxy.listeners
    # The outcomes of recent clients, both for each listener and for each of its routes.
    clients = call.monitor.outages.clients.grouped_by("listener")
    clients |= call.monitor.outages.clients.grouped_by("listener", "route")

    views = (
        listener_view(
            # Add the routes that come from Kubernetes (`sites`) to the configured ones.
            listener.model_copy(update={"routes": all_routes(listener, plane.settings.sites)}),
            address=str(plane.addresses.get(listener.name, listener.bind)),
            connections=counters[listener.name].connections if listener.name in counters else 0,
            clients=clients,
            match=match,
            limit=limit,
        )
        for listener in plane.settings.listeners
    )
    lifetimes = call.config.reloader.certificate_dates.lifetimes
    files = [
        CertificateFileView(
            file=str(certificate.path),
            names=certificate.names,
            ends=iso_time(certificate.not_after.timestamp()),
        )
        for certificate in lifetimes
    ]
    from_acme = acme_expiries(call.config.certificates)
    return {
        "listeners": [view for view in views if view is not None],
        "certificate_files": files,
        "certificate_states": certificate_states(lifetimes, from_acme, utc_now()),
    }


@route(
    "GET",
    "/v1/routes",
    role=READ,
    query=[
        Parameter("url", str, "Its scheme may also be `tcp`, `udp` or `tls`.", is_required=True),
        Parameter("client", str, "The client's IP address."),
    ],
    allowed_in_lockdown=True,
)
async def _routes(call: Call) -> dict[Literal["routes"], Sequence[RouteView]]:
    """Show which route a URL takes at each listener that it can reach.

    These are the listeners on its port. If there are none, because something is in front of the
    node, they are those with TLS for `https`, and those without for `http`.
    """
    url = call.query.get("url", "")
    client = call.query.get("client", "")
    if client and not is_ip(client):
        raise bad_request("`client` must be an IP address")
    try:
        routes = call.parts.find_routes(url, client)
    except ValueError as error:
        raise bad_request(f"`url`: {error}") from None

    token = token_of(call.request.scope)
    if token is None or token.role is EVERYTHING:
        return {"routes": routes}
    # Other roles may see no secrets, and a redirect behind a login may have one in its query.
    redacted = [
        dataclasses.replace(view, location=redact(view.location), action=redact(view.action))
        for view in routes
    ]
    return {"routes": redacted}
