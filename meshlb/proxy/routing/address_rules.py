"""Judges a listener's clients by their address: by its `from` and `not_from`, and by blocks.

Most listeners check the address once, when a client connects. An HTTP listener cannot: a trusted
proxy sends the requests of many clients on one connection, and a refused visitor is meant to see a
page. So a refused request gets a route of its own, whatever its host and path.

Spec: protocol/security.md, "Address rules of an HTTP listener" and "Blocks".
"""

from collections.abc import Callable
from typing import Final, NamedTuple

from meshlb.bounded import BriefCache
from meshlb.config.schema import ListenerSettings
from meshlb.core.protocols.http.forwarded import UNKNOWN_CLIENT
from meshlb.proxy.routing.blocked_addresses import BlockedAddresses
from meshlb.proxy.routing.conditions import RouteConditions
from meshlb.proxy.routing.route import Route

REFUSAL_NAME: Final = "@address-rules"
BLOCK_NAME: Final = "@blocked"
"""The names that logs and `meshlb explain` give the route of a refused request."""

ADDRESSES_MAX: Final = 131_072
"""The most addresses whose verdicts a listener caches; a full cache is emptied."""


class AdmittedAddresses(BriefCache[bytes, bool]):
    """Whether one listener admits each address. Python and C read it as `admitted[client]`.

    It caches its verdicts, so it has to be replaced when the blocks change.
    """

    __slots__ = ("_blocked", "_hides_clients", "_is_http", "_lists")

    lifetime_s = 300.0  # The clients may have left by then.

    def __init__(
        self,
        settings: ListenerSettings,
        blocked: BlockedAddresses | None = None,
        hides_clients: Callable[[], bool] = lambda: False,
    ) -> None:
        """Judge by the lists in `settings`, and by `blocked`.

        `hides_clients` returns whether the listener cannot read the header in which its proxy names
        the clients.
        """
        super().__init__()
        self._lists = (
            RouteConditions(allowed_networks=settings.from_, excluded_networks=settings.not_from)
            if settings.has_address_lists
            else None
        )
        self._is_http = settings.protocol == "http"
        self._blocked = blocked or None
        self._hides_clients = hides_clients

    def __missing__(self, client: bytes) -> bool:
        lists = self._lists
        blocked = self._blocked
        if client == UNKNOWN_CLIENT and self._is_http:
            # A client that its proxy does not name may be a refused one. But if all clients are
            # unknown, a block of one address must not close the site.
            return lists is None and (blocked is None or self._hides_clients())
        is_admitted = (lists is None or lists.allows_client(client)) and (
            blocked is None or not blocked.has(client)
        )
        # `bytes` drops a certificate that the address may carry.
        return self.keep(bytes(client), is_admitted, ADDRESSES_MAX)

    def is_blocked(self, client: bytes) -> bool:
        """Return whether a refused client has a block; such a refusal raises no alarm."""
        return self._blocked is not None and self._blocked.has(client)


class Refusals(NamedTuple):
    """The routes that answer the requests of refused clients; they differ only in their names."""

    by_lists: Route
    by_block: Route


class AddressRules(NamedTuple):
    """The address rules of one HTTP listener."""

    admitted: AdmittedAddresses
    """The verdicts on `{client}`, which is the address that trusted proxies report, if any."""
    refusals: Refusals

    def refusal_of(self, client: bytes) -> Route:
        """Return the route for a client that is not admitted."""
        refusals = self.refusals
        return refusals.by_block if self.admitted.is_blocked(client) else refusals.by_lists
