"""Decides which destinations a forward proxy's clients may reach: options `access` and `allow`.

It converts settings and requests for `core.access.forward_access`, which evaluates the rules.
"""

from collections.abc import Sequence
from ipaddress import ip_address

import trio

from meshlb.bounded import Memo
from meshlb.config.schema import ListenerSettings
from meshlb.config.schema.forward_access import AccessConditions, AccessSettings
from meshlb.core.access.destinations import ANY, AllowedDestination, AllowList, with_nat64
from meshlb.core.access.forward_access import (
    AccessCondition,
    AccessRequest,
    AccessRule,
    AllowedAddresses,
    allowed_addresses_of,
)
from meshlb.core.expressions import expression_of
from meshlb.core.networks import Networks
from meshlb.core.protocols.http.forwarded import Ip, parse_address
from meshlb.core.protocols.http.request import RequestHead
from meshlb.errors import DownstreamError, UpstreamError
from meshlb.model import Address
from meshlb.net import own_time
from meshlb.net.dns.host_names import NO_SUCH_NAME, look_up
from meshlb.net.sockets.tcp import describe
from meshlb.upstream.destinations import LOOK_UP_TIMEOUT_S


class ForwardAccessRules:
    """The access rules of one forward proxy, which say where each client may connect.

    Attributes:
        needs_login: whether no rule allows anything to a client that has not logged in.
    """

    def __init__(self, settings: ListenerSettings) -> None:
        has_users = settings.users_file is not None
        # The conditions that make a rule apply only to clients that have logged in, as any user.
        login_conditions = [AccessCondition(users=frozenset([ANY]))] if has_users else []
        self._rules = [_rule_of(rule, login_conditions) for rule in settings.access]
        # The option `allow` acts as a last rule, after those of `access`.
        self._rules.append(AccessRule(AllowList(settings.allow), login_conditions))
        self._allowed_connects: Memo[AllowedAddresses] = Memo()
        """A cache of allowed CONNECTs, keyed by destination, user and, if it matters, client."""
        self._depends_on_client = bool(settings.access)
        """Whether a rule may depend on the client's address. Only those of `access` can."""
        self.needs_login = has_users and not any(rule.anonymous for rule in settings.access)

    def authorise(
        self, request: RequestHead, destination: Address, client: bytes, user: str
    ) -> AllowedAddresses:
        """Return the addresses to which `request` may be sent.

        `client` is the client's IP address, and `user` is empty without a login.

        Raises:
            DownstreamError: the rules refuse the request.
        """
        if request.method != b"CONNECT":
            return self._apply_rules(request, destination, client, user)
        # A CONNECT has no path for the rules to match, so its result is worth caching.
        key = b"%b %b %a" % (request.host, client if self._depends_on_client else b"", user)
        if (allowed := self._allowed_connects.get(key)) is None:
            allowed = self._apply_rules(request, destination, client, user)
            self._allowed_connects.keep(key, allowed)
        return allowed

    def _apply_rules(
        self, request: RequestHead, destination: Address, client: bytes, user: str
    ) -> AllowedAddresses:
        address = parse_address(client) if self._depends_on_client else None
        path = b"" if request.method == b"CONNECT" else request.target
        method = request.method.upper().decode("latin-1")  # Some servers ignore its case.
        return allowed_addresses_of(
            self._rules, AccessRequest(address, user, method, destination, path)
        )


def _rule_of(settings: AccessSettings, login_conditions: Sequence[AccessCondition]) -> AccessRule:
    """Convert one `access` rule of the configuration. Without `allow`, it is a rule that denies."""
    needs_login = settings.allow and not settings.anonymous
    return AccessRule(
        AllowList(settings.allow, private=settings.private) if settings.allow else None,
        required=[
            *(login_conditions if needs_login else ()),
            _condition_of(settings, settings.deny),
            *(_condition_of(condition, condition.to) for condition in settings.also),
        ],
        unless=[_condition_of(condition, condition.to) for condition in settings.unless],
    )


def _condition_of(
    settings: AccessConditions, destinations: Sequence[AllowedDestination]
) -> AccessCondition:
    """Convert one set of conditions; empty `destinations` match every destination."""
    return AccessCondition(
        from_networks=Networks.of(settings.from_),
        not_from_networks=Networks.of(settings.not_from),
        users=frozenset(settings.users),
        methods=frozenset(settings.method),
        hosts=[*map(expression_of, settings.host_regex)],
        paths=[*map(expression_of, settings.path_regex)],
        urls=[*map(expression_of, settings.url_regex)],
        # An IPv4 network also matches the IPv6 addresses that NAT64 translates to it.
        to=AllowList(with_nat64(destinations)) if destinations else None,
    )


async def check_addresses(
    allowed_addresses: AllowedAddresses, destination: Address, *, is_direct: bool
) -> None:
    """Resolve a destination, and refuse it if the rules refuse any of its IP addresses.

    `is_direct` says that this node connects to the destination itself, without a parent proxy.

    Raises:
        DownstreamError: the rules refuse the destination.
        UpstreamError: the look-up has failed, and a parent proxy would choose the address.
    """
    try:
        addresses = await _addresses_of(destination)
    except UpstreamError:
        # A direct connection is safe without this check, because each address is checked before it
        # is used. It may even succeed, at the address that the client's sticky session already has.
        if is_direct:
            return
        raise
    if not allowed_addresses.allows_name(addresses, destination.port):
        raise DownstreamError(403, f"`access` does not allow the addresses of `{destination}`")


async def _addresses_of(destination: Address) -> list[Ip]:
    """Resolve `destination`. An unknown name gives an empty list: a parent proxy may know it."""
    failure = f"`{destination.host}` cannot be looked up for the networks in `access`"
    try:
        # This time-out does not count the time in which this process itself is stalled.
        with own_time.fail_after(LOOK_UP_TIMEOUT_S):
            return [ip_address(ip) for _, (ip, _) in await look_up(destination)]
    except trio.TooSlowError as error:
        raise UpstreamError(504, f"{failure}: the name servers do not answer") from error
    except OSError as error:
        if error.errno in NO_SUCH_NAME:
            return []
        raise UpstreamError(502, f"{failure}: {describe(error)}") from error
