"""Parses DNS queries, and builds the answers of the authoritative name server.

Each name that is delegated to this server is a zone of its own, with the addresses of the cluster's
nodes, a SOA record and NS records at its apex. There is nothing below, apart from the TXT records
of ACME challenges. So queries for other types get an empty answer, and other names below do not
exist. Everything else is refused. A message that is itself a response gets no answer, so two
servers never answer each other.

Anybody can send queries, so the parser reads only the question and EDNS, and uses dnspython only
for names.

See RFC 1035, RFC 2308 (empty answers), RFC 6891 (EDNS), RFC 8020 (names that do not exist), RFC
8482 (queries for any type), and RFC 9619 (one question in each message).
"""

import enum
import struct
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import lru_cache
from typing import Final, NamedTuple

import dns.exception
import dns.flags
import dns.message
import dns.name
import dns.opcode
import dns.rcode
import dns.rdata
import dns.rdataclass
import dns.rdatatype
import dns.rrset
import dns.wire
from dns.rdatatype import RdataType

QUERY_BYTES_MAX: Final = 1_232
"""The longest query that is accepted; a longer message counts as malformed. A query has at most 271
bytes without EDNS, and few more with it.
"""

DATAGRAM_BYTES_MAX: Final = 1_232
"""The longest answer over UDP, whatever the client accepts: datagrams of this size pass every
network in one piece. A longer answer needs TCP."""

DATAGRAM_BYTES: Final = 512
"""The length of an answer that every client accepts."""

ADDITIONAL_RECORDS_MAX: Final = 4
"""The most additional records in a query. EDNS uses one, and clients may add a signature."""

ADDRESSES_MAX: Final = 8
"""The most addresses in an answer, so that it fits into the shortest datagram and is of little use
for a flood. If there are more, the selection varies between answers."""

NS_TTL_S: Final = 3_600
"""The TTL of NS records, which only change with the configuration."""

TXT_TTL_S: Final = 1
"""The TTL of TXT records, which change with each attempt to get a certificate by ACME."""

TCP_BYTES_MAX: Final = 65_535
"""The longest message over TCP, where its length has two bytes."""

_HEADER: Final = struct.Struct("!HHHHHH")
_ZERO_COUNTS: Final = bytes(_HEADER.size - 4)
"""The four section counts of a header, all zero."""
_ANSWER_FLAG: Final = 0x80
"""The QR bit in the third byte of the header, which marks a message as a response."""

_REFUSED_TYPES: Final = frozenset(
    (
        *(RdataType.OPT, RdataType.TKEY, RdataType.TSIG),
        *(RdataType.IXFR, RdataType.AXFR),
    )
)
"""Pseudo-record types and zone transfers; queries for them are refused."""


class DnsOutcome(enum.StrEnum):
    """What happened to a message."""

    ANSWERED = "answered"
    NO_DATA = "no-data"
    """The name has no record of the type."""
    NO_NAME = "no-name"
    """The name is below a delegated name, and does not exist (NXDOMAIN)."""
    REFUSED = "refused"
    """The name is not delegated to this server."""
    UNSERVED = "unserved"
    """No node serves clients, so the client should ask another server."""
    MALFORMED = "malformed"
    UNSUPPORTED = "unsupported"
    """It is not a query, or has another version of EDNS."""
    BY_TCP = "by-tcp"
    """The answer was truncated, so that the client retries over TCP: its network has exceeded the
    rate limit, or the answer is too long.
    """
    DROPPED = "dropped"
    """The query got no answer, because the client's network has exceeded the rate limit."""
    FAILED = "failed"
    """This program had an internal error."""
    IGNORED = "ignored"
    """It is an answer itself, or not a DNS message."""


class Edns(NamedTuple):
    """The EDNS parameters of a query: the client's UDP size limit, version and DO bit."""

    payload_bytes: int
    version: int
    wants_dnssec: bool


class DnsQuestion(NamedTuple):
    """A question, with the name in the client's own upper and lower case."""

    message_id: int
    """The id of the query, which the answer repeats."""
    is_recursion_desired: bool
    name: dns.name.Name
    rdtype: RdataType
    rdclass: dns.rdataclass.RdataClass
    edns: Edns | None


class MalformedError(ValueError):
    """A message begins like a question, but is not a valid one."""


def parse_query(wire: bytes) -> DnsQuestion:
    """Parse a query; `wire` is at least as long as a DNS header.

    Raises:
        MalformedError: it is not a valid query.
    """
    try:
        if len(wire) > QUERY_BYTES_MAX:
            raise MalformedError("too long")
        parser = dns.wire.Parser(wire)
        message_id, flags, questions, answers, authorities, additionals = parser.get_struct(
            "!HHHHHH"
        )
        if (questions, answers, authorities) != (1, 0, 0) or additionals > ADDITIONAL_RECORDS_MAX:
            raise MalformedError("expected exactly one question")
        name = parser.get_name()
        rdtype, rdclass = parser.get_struct("!HH")

        edns = None
        for _ in range(additionals):
            owner = parser.get_name()
            record_type, class_field, ttl_field, length = parser.get_struct("!HHIH")
            parser.get_bytes(length)
            if record_type == RdataType.OPT:
                if edns is not None or owner != dns.name.root:
                    raise MalformedError("a misplaced or repeated EDNS record")
                # An OPT record has the UDP size in its class field, and the version and flags in
                # its TTL.
                edns = Edns(class_field, ttl_field >> 16 & 0xFF, bool(ttl_field & dns.flags.DO))
        if parser.remaining():
            raise MalformedError("extra bytes after the question")
    except dns.exception.DNSException as error:
        raise MalformedError(str(error)) from error
    return DnsQuestion(
        message_id,
        bool(flags & dns.flags.RD),
        name,
        RdataType.make(rdtype),
        dns.rdataclass.RdataClass.make(rdclass),
        edns,
    )


class Zones:
    """The delegated names, and their records."""

    def __init__(
        self,
        names: Iterable[str],
        nameservers: Sequence[str],
        *,
        ttl_s: int,
        texts: Mapping[str, Sequence[str]] | None = None,
    ) -> None:
        """Serve each of `names` as a zone.

        Args:
            nameservers: the host names for the NS records; the first one is also in the SOA record.
            ttl_s: the TTL of addresses, and of empty answers.
            texts: the TXT records by name. A name in it exists even if it has no record.
        """
        self.ttl_s = ttl_s
        self.texts = {dns.name.from_text(name): values for name, values in (texts or {}).items()}
        self._names = {dns.name.from_text(name) for name in names}
        self._existing = {
            dns.name.Name(name.labels[start:])
            for name in (*self._names, *self.texts)
            for start in range(len(name))
        }
        """The names that have records, and all of their parents (RFC 8020)."""
        self._depths = sorted({len(name) for name in self._names}, reverse=True)
        """The numbers of labels that delegated names have, the largest first."""
        self._nameservers = tuple(f"{name}." for name in nameservers)

    def apex_of(self, name: dns.name.Name) -> dns.name.Name | None:
        """Return the apex of the zone with `name`, in the query's letter case; None if unknown."""
        for depth in self._depths:
            if depth <= len(name):
                apex = dns.name.Name(name.labels[-depth:])
                if apex in self._names:
                    return apex
        return None

    def exists(self, name: dns.name.Name) -> bool:
        """Return whether `name`, or a name below it, can have records."""
        return name in self._existing

    def soa(self, apex: dns.name.Name) -> dns.rrset.RRset:
        """Return the SOA record, which tells how long clients may remember an empty answer."""
        primary = self._nameservers[0]
        # The numbers are serial, refresh, retry, expire and minimum TTL. No secondary server copies
        # these zones, so the serial never changes.
        text = f"{primary} hostmaster.{apex.to_text()} 1 3600 600 86400 {self.ttl_s}"
        return _rrset(apex, RdataType.SOA, self.ttl_s, [text.lower()])

    def nameservers(self, apex: dns.name.Name) -> dns.rrset.RRset:
        """Return the NS records."""
        return _rrset(apex, RdataType.NS, NS_TTL_S, self._nameservers)


Addresses = Callable[[int], Sequence[str] | None]
"""A function that is called with an IP version, 4 or 6, and returns the addresses of that version
in the order for the answer; or None if no node serves clients.
"""


def answer(
    wire: bytes, zones: Zones, addresses: Addresses, *, by_tcp: bool, is_rate_limited: bool = False
) -> tuple[DnsOutcome, bytes]:
    """Answer the DNS message `wire`; return the outcome and the encoded answer.

    The answer is empty if none is to be sent.

    Args:
        by_tcp: whether the message came over TCP, where answers may be longer.
        is_rate_limited: whether to send only a truncated answer, so that the client uses TCP.
    """
    if len(wire) < _HEADER.size or wire[2] & _ANSWER_FLAG:
        return DnsOutcome.IGNORED, b""
    if dns.opcode.from_flags(int.from_bytes(wire[2:4], "big")) is not dns.opcode.QUERY:
        return DnsOutcome.UNSUPPORTED, _header_only_error(wire, dns.rcode.NOTIMP)
    try:
        question = parse_query(wire)
    except MalformedError:
        return DnsOutcome.MALFORMED, _header_only_error(wire, dns.rcode.FORMERR)

    reply = _empty_reply(question)
    if is_rate_limited:
        reply.flags |= dns.flags.TC
        outcome = DnsOutcome.BY_TCP
    else:
        outcome = _fill_reply(reply, question, zones, addresses)

    size_max = TCP_BYTES_MAX if by_tcp else _udp_size_limit(question.edns)
    encoded = reply.to_wire(max_size=size_max, prefer_truncation=True)
    is_truncated = encoded[2] & (dns.flags.TC >> 8)  # dnspython sets TC if the answer does not fit.
    return (DnsOutcome.BY_TCP if is_truncated else outcome), encoded


def _udp_size_limit(edns: Edns | None) -> int:
    """Return the longest UDP answer for a client with these EDNS parameters."""
    if edns is None:
        return DATAGRAM_BYTES
    return min(max(edns.payload_bytes, DATAGRAM_BYTES), DATAGRAM_BYTES_MAX)


def _header_only_error(wire: bytes, rcode: dns.rcode.Rcode) -> bytes:
    """Return a header-only error, which is never longer than the message that it answers."""
    # Copy the opcode (0x7800) and the RD flag from the query.
    flags = int.from_bytes(wire[2:4], "big") & (0x7800 | dns.flags.RD)
    return wire[:2] + (flags | dns.flags.QR | rcode).to_bytes(2, "big") + _ZERO_COUNTS


def _empty_reply(question: DnsQuestion) -> dns.message.Message:
    """Return a reply that repeats the question and its flags, and has no records yet."""
    reply = dns.message.QueryMessage(id=question.message_id)
    reply.flags = dns.flags.QR | (dns.flags.RD if question.is_recursion_desired else 0)
    reply.question = [dns.rrset.RRset(question.name, question.rdclass, question.rdtype)]
    if question.edns is not None:
        flags = dns.flags.DO if question.edns.wants_dnssec else 0
        reply.use_edns(0, flags, DATAGRAM_BYTES_MAX)
    return reply


def _fill_reply(
    reply: dns.message.Message, question: DnsQuestion, zones: Zones, addresses: Addresses
) -> DnsOutcome:
    """Set the records, the flags and the response code of `reply`; return the outcome."""
    if question.edns is not None and question.edns.version:  # Only version 0 exists.
        reply.set_rcode(dns.rcode.BADVERS)
        return DnsOutcome.UNSUPPORTED

    apex = zones.apex_of(question.name)
    is_supported = question.rdclass == dns.rdataclass.IN and question.rdtype not in _REFUSED_TYPES
    if apex is None or not is_supported:
        reply.set_rcode(dns.rcode.REFUSED)
        return DnsOutcome.REFUSED

    if question.rdtype == RdataType.TXT and (texts := zones.texts.get(question.name)):
        reply.flags |= dns.flags.AA
        reply.answer = [_rrset(question.name, RdataType.TXT, TXT_TTL_S, texts)]
        return DnsOutcome.ANSWERED
    if question.name != apex:
        # Below the apex there are no other records. The SOA record lets the client cache that.
        reply.flags |= dns.flags.AA
        reply.authority = [zones.soa(apex)]
        if zones.exists(question.name):
            return DnsOutcome.NO_DATA
        reply.set_rcode(dns.rcode.NXDOMAIN)
        return DnsOutcome.NO_NAME
    return _fill_apex_reply(reply, question, zones, addresses)


def _fill_apex_reply(
    reply: dns.message.Message, question: DnsQuestion, zones: Zones, addresses: Addresses
) -> DnsOutcome:
    """Fill `reply` for a question about the apex of a zone; return the outcome."""
    apex = question.name
    rrset = None
    if question.rdtype == RdataType.SOA:
        rrset = zones.soa(apex)
    elif question.rdtype == RdataType.NS:
        rrset = zones.nameservers(apex)
    # A query for ANY gets only one set of records (RFC 8482): A, or else AAAA.
    for rdtype, version in ((RdataType.A, 4), (RdataType.AAAA, 6)):
        if rrset is None and question.rdtype in (rdtype, RdataType.ANY):
            ips = addresses(version)
            if ips is None:
                reply.set_rcode(dns.rcode.SERVFAIL)
                return DnsOutcome.UNSERVED
            if ips:
                rrset = _rrset(apex, rdtype, zones.ttl_s, ips[:ADDRESSES_MAX])

    reply.flags |= dns.flags.AA
    if rrset is None:
        reply.authority = [zones.soa(apex)]
        return DnsOutcome.NO_DATA
    reply.answer = [rrset]
    return DnsOutcome.ANSWERED


def _rrset(
    owner: dns.name.Name, rdtype: RdataType, ttl_s: int, texts: Iterable[str]
) -> dns.rrset.RRset:
    return dns.rrset.from_rdata_list(owner, ttl_s, [_parse_rdata(rdtype, text) for text in texts])


CACHED_RECORDS_MAX: Final = 1_024
"""The most parsed records that are cached, because parsing them takes time."""


@lru_cache(CACHED_RECORDS_MAX)
def _parse_rdata(rdtype: RdataType, text: str) -> dns.rdata.Rdata:
    return dns.rdata.from_text(dns.rdataclass.IN, rdtype, text)
