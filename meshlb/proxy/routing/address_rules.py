"""Judges each request at an HTTP listener by the listener's `from` and `not_from`.

Other listeners check the address once, when a client connects. An HTTP listener cannot: a trusted
proxy sends the requests of many clients on one connection, and a refused visitor is meant to see a
page. So a refused request gets a route of its own, whatever its host and path.

Spec: protocol/security.md, "Address rules of an HTTP listener".
"""

from typing import Final

from meshlb.config.schema import ListenerSettings
from meshlb.core.protocols.http.forwarded import UNKNOWN_CLIENT
from meshlb.proxy.routing.conditions import RouteConditions
from meshlb.proxy.routing.route import Route

REFUSAL_NAME: Final = "@address-rules"
"""The name that logs and `meshlb explain` give the route of a refused request."""


class AddressRules:
    """The address rules of one HTTP listener.

    Attributes:
        refusal: the route that answers the requests of refused clients.
    """

    __slots__ = ("_networks", "refusal")

    def __init__(self, settings: ListenerSettings, refusal: Route) -> None:
        self._networks = RouteConditions(
            allowed_networks=settings.from_, excluded_networks=settings.not_from
        )
        self.refusal = refusal

    def admit(self, client: bytes) -> bool:
        """Return whether the rules admit `client`, the address that `{client}` stands for."""
        # A client that its proxy does not name may be one of those in `not_from`.
        return client != UNKNOWN_CLIENT and self._networks.allows_client(client)
