"""Common requests to a node's admin API, which return the typed records of `meshlb.views`."""

from meshlb.cli.client import AdminClient
from meshlb.monitoring.decoded_views import decode, decode_each
from meshlb.views import MemberView, PoolView, RouteView, StatusView


def fetch_status(client: AdminClient) -> StatusView:
    """Return the state of the node."""
    return decode(StatusView, client.get("/v1/status"))


def fetch_grouped_status(client: AdminClient) -> StatusView:
    """Return the state of the node, with one finding for all that have the same cause."""
    return decode(StatusView, client.get("/v1/status", grouped="true"))


def fetch_members(client: AdminClient) -> list[MemberView]:
    """Return the members as the node sees them."""
    return decode_each(MemberView, client.get("/v1/members")["members"])


def fetch_member_details(client: AdminClient) -> list[MemberView]:
    """Return the members with what each reports of itself; the node may wait a second for that."""
    return decode_each(MemberView, client.get("/v1/members", details="true")["members"])


def fetch_pools(client: AdminClient) -> list[PoolView]:
    """Return the node's pools with their backends."""
    return decode_each(PoolView, client.get("/v1/pools")["pools"])


def fetch_routes(client: AdminClient, url: str, source: str = "") -> list[RouteView]:
    """Return the route that a request for `url` from the IP `source` takes at each listener."""
    return decode_each(RouteView, client.get("/v1/routes", url=url, client=source)["routes"])
