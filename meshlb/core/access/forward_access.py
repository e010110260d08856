"""Decides which client of a forward proxy may reach which destination: the `access` rules.

The first rule that matches decides. A rule may depend on the address to which a name resolves, and
a refused name must not even be looked up. So there are two steps: `allowed_addresses_of` checks all
that the request says, and the resulting `AllowedAddresses` checks the addresses. Clients with equal
results may share connections to a destination. For example, a rule that denies `10.0.0.0/8:*` can
judge `db.example:443` only in the second step.
"""

from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple
from urllib.parse import unquote_to_bytes

from meshlb.core.access.destinations import ANY, AllowList
from meshlb.core.access.networks import Networks
from meshlb.core.expressions import Expression
from meshlb.core.protocols.http.forwarded import Ip, as_ip
from meshlb.errors import DownstreamError
from meshlb.model import Address
from meshlb.records import dataclass

PATH_BYTES_MAX: Final = 8_192
"""The longest path that expressions search, which bounds their time. A longer one gets 414."""


class AccessRequest(NamedTuple):
    """The facts about a request that rules can test.

    Attributes:
        client: None: its address is not known.
        user: empty if the client has not logged in.
        path: with the query; empty for CONNECT.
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
        return unquote_to_bytes(self.path)

    def url(self) -> bytes:
        """Return the URL in one spelling; `host:port` for CONNECT."""
        place = str(self.destination).encode()
        return b"http://" + place.removesuffix(b":80") + self.decoded_path() if self.path else place


@dataclass(frozen=True, slots=True, kw_only=True)
class AccessCondition:
    """Tests that a request must all pass; empty ones are skipped. `among` lists client networks."""

    among: Networks | None = None
    not_among: Networks | None = None
    users: frozenset[str] = frozenset()
    methods: frozenset[str] = frozenset()
    hosts: Sequence[Expression] = ()
    paths: Sequence[Expression] = ()
    urls: Sequence[Expression] = ()
    to: AllowList | None = None

    def test(self, asked: AccessRequest) -> bool | AllowList:
        """Return whether the request passes, or the list that its resolved address must be in."""
        if not (self._takes_client(asked) and self._takes_request(asked)):
            return False
        to = self.to
        host = asked.destination.host
        port = asked.destination.port
        if to is None or to.has_name(host, port):
            return True
        if not to.has_networks(port):
            return False
        ip = as_ip(host)
        return to if ip is None else to.has_address(ip, port)

    def _takes_client(self, asked: AccessRequest) -> bool:
        if self.among or self.not_among:
            if asked.client is None:
                raise DownstreamError(403, "`access` needs the client's address, which is unknown")
            if self.among and not self.among.has(asked.client):
                return False
            if self.not_among and self.not_among.has(asked.client):
                return False
        return not self.users or (bool(asked.user) and not self.users.isdisjoint((asked.user, ANY)))

    def _takes_request(self, asked: AccessRequest) -> bool:
        return (
            (not self.methods or asked.method in self.methods)
            and (not self.hosts or _is_found(self.hosts, asked.destination.host.encode()))
            and (not self.paths or _is_found(self.paths, asked.decoded_path()))
            and (not self.urls or _is_found(self.urls, asked.url()))
        )


def _is_found(expressions: Iterable[Expression], text: bytes) -> bool:
    return bool(text) and any(each.matches(text) for each in expressions)


class AddressRule(NamedTuple):
    """The part of a rule that is left to check once a name has been looked up."""

    allowed: AllowList | None
    inside: tuple[AllowList, ...]
    outside: tuple[AllowList, ...]

    @property
    def is_conditional(self) -> bool:
        """Whether the rule matches only some addresses."""
        return bool(self.inside or self.outside)

    def matches(self, ip: Ip | None, port: int) -> bool:
        """Return whether the rule is for `ip`; None stands for a name without an address."""
        if ip is None:
            return not self.inside
        is_inside = all(each.has_address(ip, port) for each in self.inside)
        return is_inside and not any(each.has_address(ip, port) for each in self.outside)


@dataclass(frozen=True, slots=True)
class AccessRule:
    """A rule of `access`, or the listener's `allow`.

    Attributes:
        allowed: None: the rule refuses the requests that it matches.
    """

    allowed: AllowList | None
    required: Sequence[AccessCondition] = ()
    unless: Sequence[AccessCondition] = ()

    def match(self, asked: AccessRequest) -> AddressRule | None:
        """Return the checks that are left for addresses; None if the rule does not match."""
        if self.allowed is not None and not self.allowed.takes_host(asked.destination):
            return None
        left: dict[bool, list[AllowList]] = {True: [], False: []}
        for wanted, conditions in ((True, self.required), (False, self.unless)):
            for condition in conditions:
                result = condition.test(asked)
                if isinstance(result, AllowList):
                    left[wanted].append(result)
                elif result != wanted:
                    return None
        return AddressRule(self.allowed, tuple(left[True]), tuple(left[False]))


@dataclass(frozen=True, slots=True)
class AllowedAddresses:
    """The addresses of its destination that one request may be sent to."""

    rules: tuple[AddressRule, ...]

    @property
    def needs_addresses(self) -> bool:
        """Whether the name has to be resolved first, because `takes_name` may refuse it."""
        return self.rules[0].is_conditional

    def takes_address(self, ip: Ip, port: int) -> bool:
        """Return whether this node may connect to `ip`."""
        for rule in self.rules:
            if rule.matches(ip, port):
                if rule.allowed is None:
                    return False
                if rule.allowed.takes_address(ip, port):
                    return True
        return False

    def takes_name(self, addresses: Sequence[Ip], port: int) -> bool:
        """Return whether the rules allow a name with these addresses, public or not.

        One refused address refuses the name, as the others lead to the same service.
        """
        each: Sequence[Ip | None] = addresses or [None]
        return all(
            next((rule.allowed for rule in self.rules if rule.matches(ip, port)), None) is not None
            for ip in each
        )


def allowed_addresses_of(rules: Iterable[AccessRule], asked: AccessRequest) -> AllowedAddresses:
    """Return the addresses to which the request may be sent.

    Raises:
        DownstreamError: it is refused, whatever its destination resolves to.
    """
    left = []
    reason = "is not in `allow`"
    for number, rule in enumerate(rules):
        if (found := rule.match(asked)) is None:
            continue
        if found.allowed is None and not found.is_conditional:
            reason = f"is denied by `access[{number}]`"
            break
        left.append(found)
    if all(each.allowed is None for each in left):
        raise DownstreamError(403, f"`{asked.destination}` {reason}")
    return AllowedAddresses(tuple(left))
