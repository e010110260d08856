"""Decides which client of a forward proxy may reach which destination: the `access` rules.

The first rule that matches decides. A rule may depend on the address to which a name resolves, but
a refused name must not even be looked up. So there are two steps:

1. `allowed_addresses_of` checks everything that is known from the request itself.
2. Its result, an `AllowedAddresses`, checks the addresses after the DNS look-up.

For example, a rule that denies `10.0.0.0/8:*` can judge `db.example:443` only in the second step.
Clients whose `AllowedAddresses` are equal may share connections to a destination.
"""

from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple
from urllib.parse import unquote_to_bytes

from meshlb.core.access.destinations import ANY, AllowList
from meshlb.core.expressions import Expression
from meshlb.core.networks import Networks
from meshlb.core.protocols.http.forwarded import Ip, as_ip
from meshlb.errors import DownstreamError
from meshlb.model import Address
from meshlb.records import dataclass

PATH_BYTES_MAX: Final = 8_192
"""The longest path that regular expressions search, to bound their time; a longer one gets 414."""


class AccessRequest(NamedTuple):
    """The properties of a request that rules can test.

    Attributes:
        client: the client's IP address; None if it is not known.
        user: the login name; empty if the client has not logged in.
        path: the path and the query; empty for CONNECT.
    """

    client: Ip | None
    user: str
    method: str
    destination: Address
    path: bytes = b""

    def decoded_path(self) -> bytes:
        """Return the path without percent-encoding."""
        if len(self.path) > PATH_BYTES_MAX:
            raise DownstreamError(414, "the URL is too long for the expressions in `access`")
        # `OPTIONS http://host` has the target `*`, but a rule for `^http://host/` must cover it.
        return b"/" if self.path == b"*" else unquote_to_bytes(self.path)

    def url(self) -> bytes:
        """Return the normalised URL, without the default port; `host:port` for CONNECT."""
        authority = str(self.destination).encode()
        if self.path:
            return b"http://" + authority.removesuffix(b":80") + self.decoded_path()
        return authority


@dataclass(frozen=True, slots=True, kw_only=True)
class AccessCondition:
    """A set of tests that a request has to pass, all of them; empty ones are skipped.

    Attributes:
        from_networks: networks, one of which must contain the client's address.
        not_from_networks: networks that must not contain the client's address.
        users: login names; `*` stands for any client that has logged in.
        hosts, paths, urls: regular expressions, of which at least one in each list must match.
        to: the destinations, one of which must match.
    """

    from_networks: Networks | None = None
    not_from_networks: Networks | None = None
    users: frozenset[str] = frozenset()
    methods: frozenset[str] = frozenset()
    hosts: Sequence[Expression] = ()
    paths: Sequence[Expression] = ()
    urls: Sequence[Expression] = ()
    to: AllowList | None = None

    def test(self, request: AccessRequest) -> bool | AllowList:
        """Return whether the request meets this condition.

        If that depends on the address to which its host name resolves, return the list that has to
        contain this address instead.
        """
        if not (self._matches_client(request) and self._matches_request(request)):
            return False
        destinations = self.to
        host = request.destination.host
        port = request.destination.port
        # Name entries decide at once. Only entries with networks depend on the address.
        if destinations is None or destinations.has_name(host, port):
            return True
        if not destinations.has_networks(port):
            return False
        ip = as_ip(host)
        if ip is None:  # The host is a name, so only a DNS look-up can decide.
            return destinations
        return destinations.has_address(ip, port)

    def _matches_client(self, request: AccessRequest) -> bool:
        if self.from_networks or self.not_from_networks:
            if request.client is None:
                raise DownstreamError(403, "`access` needs the client's address, which is unknown")
            if self.from_networks and not self.from_networks.has(request.client):
                return False
            if self.not_from_networks and self.not_from_networks.has(request.client):
                return False
        return not self.users or (
            bool(request.user) and not self.users.isdisjoint((request.user, ANY))
        )

    def _matches_request(self, request: AccessRequest) -> bool:
        return (
            (not self.methods or request.method in self.methods)
            and (not self.hosts or _any_matches(self.hosts, request.destination.host.encode()))
            and (not self.paths or _any_matches(self.paths, request.decoded_path()))
            and (not self.urls or _any_matches(self.urls, request.url()))
        )


def _any_matches(expressions: Iterable[Expression], text: bytes) -> bool:
    return bool(text) and any(expression.matches(text) for expression in expressions)


class AddressRule(NamedTuple):
    """The part of a rule that is left to check once a name has been resolved.

    Attributes:
        allowed: the destinations that the rule allows; None for a rule that denies.
        inside: the rule matches only an address that is in all of these lists.
        outside: the rule does not match an address that is in any of these lists.
    """

    allowed: AllowList | None
    inside: tuple[AllowList, ...]
    outside: tuple[AllowList, ...]

    @property
    def is_conditional(self) -> bool:
        """Whether the rule matches only some addresses."""
        return bool(self.inside or self.outside)

    def matches(self, ip: Ip | None, port: int) -> bool:
        """Return whether the rule matches `ip`, which is None for a name that has no address."""
        if ip is None:
            return not self.inside
        is_inside = all(listed.has_address(ip, port) for listed in self.inside)
        return is_inside and not any(listed.has_address(ip, port) for listed in self.outside)


@dataclass(frozen=True, slots=True)
class AccessRule:
    """A rule of `access`, or the listener's `allow`.

    Attributes:
        allowed: the destinations that the rule allows; None if it denies the requests that it
            matches.
        required: the conditions that a request has to meet for the rule to match.
        unless: the exceptions; the rule does not match a request that meets any of them.
    """

    allowed: AllowList | None
    required: Sequence[AccessCondition] = ()
    unless: Sequence[AccessCondition] = ()

    def match(self, request: AccessRequest) -> AddressRule | None:
        """Return the checks that are left for addresses; None if the rule does not match."""
        if self.allowed is not None and not self.allowed.allows_host(request.destination):
            return None
        # Conditions that need the resolved address: under True those that must hold, under False
        # those that must not.
        deferred: dict[bool, list[AllowList]] = {True: [], False: []}
        for must_hold, conditions in ((True, self.required), (False, self.unless)):
            for condition in conditions:
                result = condition.test(request)
                if isinstance(result, AllowList):
                    deferred[must_hold].append(result)
                elif result != must_hold:
                    return None
        return AddressRule(self.allowed, tuple(deferred[True]), tuple(deferred[False]))


@dataclass(frozen=True, slots=True)
class AllowedAddresses:
    """Decides to which of its destination's resolved addresses one request may be sent."""

    rules: tuple[AddressRule, ...]
    """The rules that the request may match, in their configured order."""

    @property
    def needs_addresses(self) -> bool:
        """Whether the name has to be resolved first, because `allows_name` may refuse it."""
        return self.rules[0].is_conditional

    def allows_address(self, ip: Ip, port: int) -> bool:
        """Return whether this node may connect to `ip`."""
        for rule in self.rules:
            if rule.matches(ip, port):
                if rule.allowed is None:
                    return False
                if rule.allowed.allows_address(ip, port):
                    return True
        return False

    def allows_name(self, addresses: Sequence[Ip], port: int) -> bool:
        """Return whether the rules allow a name with these addresses, public or not.

        One refused address refuses the name, as the others lead to the same service.
        """
        candidates: Sequence[Ip | None] = addresses or [None]
        # For each address, the first rule that matches has to be one that allows.
        return all(
            next((rule.allowed for rule in self.rules if rule.matches(ip, port)), None) is not None
            for ip in candidates
        )


def allowed_addresses_of(rules: Iterable[AccessRule], request: AccessRequest) -> AllowedAddresses:
    """Apply `rules` to the request itself; return the checks that are left for its addresses.

    Raises:
        DownstreamError: the request is refused, whatever its destination resolves to.
    """
    address_rules = []
    reason = "is not in `allow`"
    for number, rule in enumerate(rules):
        if (address_rule := rule.match(request)) is None:
            continue
        if address_rule.allowed is None and not address_rule.is_conditional:
            # This rule denies every address, so later rules cannot matter.
            reason = f"is denied by `access[{number}]`"
            break
        address_rules.append(address_rule)
    if all(candidate.allowed is None for candidate in address_rules):
        raise DownstreamError(403, f"`{request.destination}` {reason}")
    return AllowedAddresses(tuple(address_rules))
