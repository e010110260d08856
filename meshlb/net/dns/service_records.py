"""Asks name servers for the backends of a pool, and for how long the answer is valid.

The system's resolver returns neither SRV records nor TTLs. So this module sends its own queries,
with dnspython, but otherwise behaves like that resolver: see resolv.conf(5) and hosts(5).
"""

import copy
import io
import os
import struct
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from ipaddress import ip_address
from pathlib import Path
from typing import Any, Final

import dns.asyncbackend
import dns.asyncresolver
import dns.exception
import dns.flags
import dns.message
import dns.name
import dns.nameserver
import dns.rcode
import dns.rdatatype
import dns.resolver
import trio

from meshlb.config.values.kinds import BackendSource
from meshlb.errors import NameServerError
from meshlb.model import Address
from meshlb.net.dns.hosts_file import in_hosts_file
from meshlb.records import dataclass

ANSWER_S: Final = 10.0
"""The time limit for one query, including its attempts at all name servers."""

SERVER_TIMEOUT_S_MAX: Final = 2.0
"""The time limit for one name server, whatever `timeout` in /etc/resolv.conf says; after it the
next one is tried."""

SERVERS_MAX: Final = 3
"""How many name servers of /etc/resolv.conf are used, as by the system's resolver (MAXNS)."""

HOSTS_TTL_S: Final = 5.0
"""How long an address from /etc/hosts, which has no TTL, is valid."""

RESOLV_CONF: Final = Path("/etc/resolv.conf")

PAYLOAD_BYTES: Final = 1_232
"""The largest answer by UDP; larger ones come by TCP.

Datagrams of this size pass every network unfragmented.
"""

CONCURRENT_TARGETS_MAX: Final = 16
"""How many targets of SRV records are resolved at a time; most addresses come with the answer."""

Name = dns.name.Name
_Query = Callable[[dns.asyncresolver.Resolver, Name], Awaitable[dns.resolver.Answer]]
"""A function that sends the query for one full name."""


@dataclass(frozen=True, slots=True)
class ServiceAddress:
    """The address of one backend, as DNS gives it.

    Attributes:
        host: the host name, without a dot at the end.
        port: the TCP or UDP port.
        ip: the IP address; empty if it could not be looked up just now.
        weight: the weight of the SRV record; 0 to 65,535.
        priority: the priority of the SRV record; clients use the lowest number that they can reach
            (RFC 2782).
    """

    host: str
    port: int
    ip: str
    weight: int = 1
    priority: int = 0


@dataclass(frozen=True, slots=True)
class DnsAnswer:
    """The addresses behind a name.

    Attributes:
        domain: the full name that was found, without the labels of an SRV record that name a
            protocol and a service.
        services: the addresses, in no particular order.
        ttl_s: how long the answer is valid.
    """

    domain: str
    services: tuple[ServiceAddress, ...]
    ttl_s: float


async def look_up(source: BackendSource, servers: Sequence[Address]) -> DnsAnswer:
    """Return all addresses of `source`; there may be none.

    Args:
        source: a name with a port, whose A or AAAA records are looked up; or one without a port,
            whose SRV records are.
        servers: the name servers; if empty, those of /etc/resolv.conf are used, with its search
            list.

    Raises:
        NameServerError: the name does not exist, or the name servers do not answer.
    """
    host = source.name.removesuffix(".")
    # Like the system's resolver, prefer /etc/hosts. It has no SRV records.
    if source.port is not None and not servers and (hosts_file_ips := list(in_hosts_file(host))):
        services = tuple(ServiceAddress(host, source.port, ip) for ip in hosts_file_ips)
        return DnsAnswer(host.lower(), services, HOSTS_TTL_S)

    resolver = _make_resolver(servers)
    names = _candidate_names(resolver, source.name, searches=not servers)
    if source.port is not None:
        answer = await _first_answer(resolver, names, _query_addresses)
        return DnsAnswer(
            _text(answer.qname),
            tuple(ServiceAddress(host, source.port, r.address) for r in answer.rrset or ()),
            _ttl_s(answer),
        )

    answer = await _first_answer(resolver, names, partial(_query, kind=dns.rdatatype.SRV))
    # The target "." means that the service is not available (RFC 2782).
    records = [record for record in answer.rrset or () if record.target != dns.name.root]
    additional_ips = _additional_addresses(answer)
    # A target's IP address is empty while it is unknown, and None if the target has none.
    ip_by_target: dict[Name, str | None] = {
        r.target: additional_ips.get(r.target, "") for r in records
    }
    await _resolve_missing_targets(resolver, ip_by_target)

    # The domain is the name without its `_service._protocol` labels.
    labels = [label for label in answer.qname.labels if not label.startswith(b"_")]
    return DnsAnswer(
        _text(dns.name.Name(labels)),
        tuple(
            ServiceAddress(_text(record.target), record.port, ip, record.weight, record.priority)
            for record in records
            if (ip := ip_by_target[record.target]) is not None
        ),
        _ttl_s(answer),
    )


async def find_host(host: str, servers: Sequence[Address]) -> str:
    """Return the lowest address of a host, IPv4 before IPv6, or an empty string if it has none.

    `host` is a full name; the search list is not used.

    Raises:
        NameServerError: the name servers do not answer.
    """
    try:
        name = dns.name.from_text(host)
    except _BAD_NAME_ERRORS:
        return ""  # No host can have such a name.
    return await _address_of(_make_resolver(servers), name) or ""


async def find_name_servers(host: str, servers: Sequence[Address]) -> list[Address]:
    """Return an address of each authoritative name server of the zone that contains `host`.

    Raises:
        NameServerError: there are none, or `servers` do not answer.
    """
    resolver = _make_resolver(servers)
    name = dns.name.from_text(host)
    # Go up through the parent names, until one of them has NS records of its own.
    while name != dns.name.root:
        try:
            records = (await _query(resolver, name, dns.rdatatype.NS)).rrset
        except _UnknownNameError:
            records = None
        # Records with another name were reached through a CNAME, and belong to another zone.
        if records is not None and records.name == name:
            ips = [await _address_of(resolver, record.target) for record in records]
            if any(ips):
                return [Address(ip, 53) for ip in ips if ip]
            break
        name = name.parent()
    raise NameServerError("the zone has no name server with an address")


class _NameServer(dns.nameserver.Do53Nameserver):
    """One name server, which is queried with EDNS for longer answers, unless it lacks EDNS.

    A server that lacks it either reports an error (RFC 6891 section 7), and is queried again
    without EDNS at once; or it does not answer, and later queries go without EDNS.
    """

    def __init__(self, address: str, port: int = 53) -> None:
        super().__init__(address, port)
        self._lacks_edns = False

    async def async_query(
        self, request: dns.message.QueryMessage, *args: Any, **options: Any
    ) -> dns.message.Message:
        request_without_edns = copy.copy(request)
        request_without_edns.use_edns(False)
        if not self._lacks_edns:
            try:
                answer = await super().async_query(request, *args, **options)
            except dns.exception.Timeout:
                self._lacks_edns = True
                raise
            if answer.rcode() not in _NO_EDNS_RCODES:
                return _unless_referral(answer)
        return _unless_referral(await super().async_query(request_without_edns, *args, **options))


def _unless_referral(answer: dns.message.Message) -> dns.message.Message:
    """Return `answer`; raise `OSError` if it only names other servers (RFC 2308 section 2.2).

    The system's resolver then asks its next server. Dnspython would report an empty answer.
    """
    authority_types = {rrset.rdtype for rrset in answer.authority}
    if (
        answer.rcode() == dns.rcode.NOERROR
        and not answer.answer
        and not answer.flags & (dns.flags.AA | dns.flags.RA)
        and dns.rdatatype.NS in authority_types
        and dns.rdatatype.SOA not in authority_types
    ):
        raise OSError("with a referral, because it does not offer recursion")
    return answer


_NO_EDNS_RCODES: Final = (dns.rcode.FORMERR, dns.rcode.NOTIMP, dns.rcode.BADVERS)
"""The response codes of a name server that does not support EDNS."""

_BAD_NAME_ERRORS: Final = (dns.exception.DNSException, ValueError, struct.error)
"""The errors of dnspython for a text that is not a DNS name."""


def _make_resolver(servers: Sequence[Address]) -> dns.asyncresolver.Resolver:
    """Return a resolver that uses `servers`; if that is empty, those of /etc/resolv.conf."""
    try:
        resolver = dns.asyncresolver.Resolver(configure=False)
    except _BAD_NAME_ERRORS as error:
        raise NameServerError(f"this machine's host name is not a DNS name: {error}") from error
    if servers:
        resolver.nameservers = [_NameServer(server.host, server.port) for server in servers]
    else:
        # The file is read each time, as it may change.
        server_ips = _read_resolv_conf(resolver)
        # If there is no name server in the file, the one of this machine is used.
        resolver.nameservers = [_NameServer(ip) for ip in server_ips[:SERVERS_MAX] or ["127.0.0.1"]]
    resolver.timeout = min(max(resolver.timeout, 1), SERVER_TIMEOUT_S_MAX)
    resolver.use_edns(0, 0, PAYLOAD_BYTES)
    return resolver


def _read_resolv_conf(resolver: dns.asyncresolver.Resolver) -> list[str]:
    """Give `resolver` the search list and options of resolv.conf; return its name servers."""
    try:
        lines = RESOLV_CONF.read_text(errors="replace").splitlines()
    except OSError:
        lines = []
    # These variables override the file, as they do for the system's resolver.
    for variable, keyword in (("LOCALDOMAIN", "search"), ("RES_OPTIONS", "options")):
        lines.append(f"{keyword} {os.environ.get(variable, '')}")

    server_ips = []
    other_lines = []
    for words in (line.split() for line in lines):
        if words[:1] == ["nameserver"] and words[1:]:
            try:
                ip_address(words[1])
            except ValueError:
                continue  # The system's resolver ignores it too.
            server_ips.append(words[1])
        elif words[:1] in (["search"], ["domain"]):
            other_lines.append(" ".join([words[0], *map(_search_domain, words[1:])]))
        elif words[:1] == ["options"]:
            other_lines.append(" ".join(words))
    # dnspython refuses a file without a name server.
    resolver.read_resolv_conf(io.StringIO("\n".join([*other_lines, "nameserver 127.0.0.1"])))
    return server_ips


def _search_domain(text: str) -> str:
    """Return a domain without a leading dot, as glibc reads it; the root if it is not a name."""
    try:
        return dns.name.from_text(text.removeprefix(".")).to_text()
    except _BAD_NAME_ERRORS:
        return "."


def _candidate_names(
    resolver: dns.asyncresolver.Resolver, text: str, *, searches: bool
) -> list[Name]:
    """Return the full names that `text` may stand for, in the order in which to query them.

    `searches` says whether the resolver's search list applies.
    """
    try:
        name = dns.name.from_text(text, None)  # It stays relative unless it ends with a dot.
        absolute = dns.name.from_text(text)
    except _BAD_NAME_ERRORS as error:
        raise NameServerError(f"not a DNS name: {error}") from error
    if name.is_absolute() or not searches:
        return [absolute]

    domains = resolver.search or ([resolver.domain] if resolver.domain else [])
    with_domains = []
    for domain in (entry for entry in domains if entry != dns.name.root):
        with suppress(dns.name.NameTooLong):
            with_domains.append(name.concatenate(domain))
    ndots = 1 if resolver.ndots is None else resolver.ndots
    # A name with at least `ndots` dots is first tried as it is; `len` counts its labels.
    return [absolute, *with_domains] if len(name) > ndots else [*with_domains, absolute]


async def _first_answer(
    resolver: dns.asyncresolver.Resolver, names: Sequence[Name], query: _Query
) -> dns.resolver.Answer:
    """Return the answer for the first of `names` that has the wanted records, else an empty answer.

    Raises:
        NameServerError: none of the names exists, or the name servers fail.
    """
    empty_answer: dns.resolver.Answer | None = None
    failure: NameServerError | None = None
    for name in names:
        try:
            answer = await query(resolver, name)
        except _SilenceError:
            raise  # The next name would only wait for the same name servers.
        except NameServerError as error:
            # Keep the first failure of a server; it takes precedence over "no such name".
            if failure is None or isinstance(failure, _UnknownNameError):
                failure = error
        else:
            if answer.rrset is not None:
                return answer
            empty_answer = empty_answer or answer

    # An empty answer counts only if no server has failed for another of the names.
    if empty_answer is not None and (failure is None or isinstance(failure, _UnknownNameError)):
        return empty_answer
    assert failure is not None, "there is a name to ask for"
    raise failure


async def _query(
    resolver: dns.asyncresolver.Resolver, name: Name, kind: dns.rdatatype.RdataType
) -> dns.resolver.Answer:
    """Query the records of one type for a full name; the answer may be empty.

    Raises:
        NameServerError: the name does not exist, or the name servers fail or do not answer.
    """
    try:
        return await resolver.resolve(
            name,
            kind,
            search=False,
            raise_on_no_answer=False,
            lifetime=ANSWER_S,
            backend=dns.asyncbackend.get_backend("trio"),
        )
    except dns.resolver.NXDOMAIN:
        raise _UnknownNameError("there is no such name") from None
    except dns.resolver.LifetimeTimeout:
        raise _SilenceError("the name servers do not answer") from None
    except (dns.exception.DNSException, OSError) as error:
        raise NameServerError(str(error) or type(error).__name__) from error


class _SilenceError(NameServerError):
    """No name server has answered in time."""


class _UnknownNameError(NameServerError):
    """A name server has answered that the name does not exist."""


async def _query_addresses(resolver: dns.asyncresolver.Resolver, name: Name) -> dns.resolver.Answer:
    """Return the IPv4 addresses of a name; if it has none, the IPv6 ones.

    A machine with both is one backend, and all nodes have to use the same name for it. The IPv6
    query is sent even after "no such name", because some name servers report that for a name which
    only has addresses of the other family.
    """
    nxdomain: _UnknownNameError | None = None
    try:
        answer = await _query(resolver, name, dns.rdatatype.A)
        if answer.rrset is not None:
            return answer
    except _UnknownNameError as error:
        nxdomain = error
    ipv6_answer = await _query(resolver, name, dns.rdatatype.AAAA)
    if nxdomain is not None and ipv6_answer.rrset is None:
        raise nxdomain
    return ipv6_answer


def _additional_addresses(answer: dns.resolver.Answer) -> Mapping[Name, str]:
    """Return the lowest IPv4 address of each host in the answer's additional section."""
    return {
        rrset.name: min(record.address for record in rrset)
        for rrset in answer.response.additional
        if rrset.rdtype == dns.rdatatype.A
    }


async def _resolve_missing_targets(
    resolver: dns.asyncresolver.Resolver, ip_by_target: dict[Name, str | None]
) -> None:
    """Look up each SRV target whose IP address in `ip_by_target` is empty, and fill it in.

    A target that has no address gets None. If its look-up fails, it stays empty.
    """
    limiter = trio.CapacityLimiter(CONCURRENT_TARGETS_MAX)

    async def find(target: Name) -> None:
        async with limiter:
            try:
                ip_by_target[target] = await _address_of(resolver, target)
            except NameServerError:
                return  # Its address stays unknown.

    async with trio.open_nursery() as nursery:
        for target, ip in ip_by_target.items():
            if not ip:
                nursery.start_soon(partial(find, target))


async def _address_of(resolver: dns.asyncresolver.Resolver, host: Name) -> str | None:
    """Return the lowest address of `host`, IPv4 before IPv6; None if it has none."""
    try:
        answer = await _query_addresses(resolver, host)
    except _UnknownNameError:
        return None
    return min((record.address for record in answer.rrset or ()), default=None)


def _ttl_s(answer: dns.resolver.Answer) -> float:
    return float(answer.chaining_result.minimum_ttl)


def _text(name: Name) -> str:
    return name.to_text(omit_final_dot=True).lower()
