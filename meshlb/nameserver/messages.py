"""Reads DNS questions, and writes the answers.

Each delegated name is a zone of its own, with addresses, a SOA record and NS records at its apex
(*top*) and nothing below, apart from the TXT records of ACME challenges. So questions for other
types get an empty answer, and other names below do not exist. Everything else is refused. A message
that is not a question gets no answer, so two servers never answer each other.

Anybody can send questions, so the parser reads only the question and EDNS, and uses dnspython only
for names.

RFC 1035, RFC 2308 (empty answers), RFC 6891 (EDNS), RFC 8020 (names that do not exist), RFC 8482
(questions for any type), RFC 9619 (one question a message).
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

QUESTION_BYTES_MAX: Final = 1_232
"""The longest question, which has at most 271 bytes without EDNS, and few more with it. A longer
message is malformed."""

DATAGRAM_BYTES_MAX: Final = 1_232
"""The longest answer over UDP, whatever the client accepts: datagrams of this size pass every
network in one piece. A longer answer needs TCP."""

DATAGRAM_BYTES: Final = 512
"""The length of an answer that every client accepts."""

RECORDS_MAX: Final = 4
"""The most records after the question. One is used, for EDNS, and clients may add a signature."""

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
_EMPTY: Final = bytes(_HEADER.size - 4)
_ANSWER_FLAG: Final = 0x80
"""Marks a message as an answer, in the third byte."""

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
    """Nothing exists below a delegated name."""
    REFUSED = "refused"
    """The name is not delegated to this server."""
    UNSERVED = "unserved"
    """No node serves clients, so the client should ask another server."""
    MALFORMED = "malformed"
    UNSUPPORTED = "unsupported"
    """It is not a query, or has another version of EDNS."""
    BY_TCP = "by-tcp"
    """The client was asked to retry over TCP: its network has asked too much, or the answer is too
    long."""
    DROPPED = "dropped"
    """It got no answer, because the client's network has asked too much."""
    FAILED = "failed"
    """This program had an internal error."""
    IGNORED = "ignored"
    """It is an answer itself, or not a DNS message."""


class Edns(NamedTuple):
    """What a client says about itself in EDNS."""

    payload_bytes: int
    version: int
    wants_dnssec: bool


class DnsQuestion(NamedTuple):
    """A question, with the name in the client's own upper and lower case."""

    number: int
    is_recursive: bool
    name: dns.name.Name
    kind: RdataType
    rdclass: dns.rdataclass.RdataClass
    edns: Edns | None


class MalformedError(ValueError):
    """A message begins like a question, but is not a valid one."""


def read(wire: bytes) -> DnsQuestion:
    """Return the question in a message that has a whole header.

    Raises:
        MalformedError: it is not a valid question.
    """
    try:
        if len(wire) > QUESTION_BYTES_MAX:
            raise MalformedError("too long")
        parser = dns.wire.Parser(wire)
        number, flags, questions, answers, authorities, others = parser.get_struct("!HHHHHH")
        if (questions, answers, authorities) != (1, 0, 0) or others > RECORDS_MAX:
            raise MalformedError("expected exactly one question")
        name = parser.get_name()
        kind, rdclass = parser.get_struct("!HH")
        edns = None
        for _ in range(others):
            owner = parser.get_name()
            record, size, more, length = parser.get_struct("!HHIH")
            parser.get_bytes(length)
            if record == RdataType.OPT:
                if edns is not None or owner != dns.name.root:
                    raise MalformedError("a misplaced or repeated EDNS record")
                edns = Edns(size, more >> 16 & 0xFF, bool(more & dns.flags.DO))
        if parser.remaining():
            raise MalformedError("extra bytes after the question")
    except dns.exception.DNSException as error:
        raise MalformedError(str(error)) from error
    return DnsQuestion(
        number,
        bool(flags & dns.flags.RD),
        name,
        RdataType.make(kind),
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
        """Serve `names`. `texts` maps names to TXT records; a name exists even with none."""
        self.ttl_s = ttl_s
        self.texts = {dns.name.from_text(name): each for name, each in (texts or {}).items()}
        self._names = {dns.name.from_text(name) for name in names}
        self._existing = {
            dns.name.Name(name.labels[start:])
            for name in (*self._names, *self.texts)
            for start in range(len(name))
        }
        self._depths = sorted({len(name) for name in self._names}, reverse=True)
        """The numbers of labels that delegated names have, the largest first."""
        self._nameservers = tuple(f"{name}." for name in nameservers)

    def top_of(self, name: dns.name.Name) -> dns.name.Name | None:
        """Return the apex of the zone with `name`, in the query's letter case; None if unknown."""
        for depth in self._depths:
            if depth <= len(name):
                top = dns.name.Name(name.labels[-depth:])
                if top in self._names:
                    return top
        return None

    def exists(self, name: dns.name.Name) -> bool:
        """Return whether `name`, or a name below it, can have records."""
        return name in self._existing

    def soa(self, top: dns.name.Name) -> dns.rrset.RRset:
        """Return the SOA record, which tells how long clients may remember an empty answer."""
        first = self._nameservers[0]
        # Nobody copies these zones, so the serial never changes.
        text = f"{first} hostmaster.{top.to_text()} 1 3600 600 86400 {self.ttl_s}"
        return _records(top, RdataType.SOA, self.ttl_s, [text.lower()])

    def nameservers(self, top: dns.name.Name) -> dns.rrset.RRset:
        """Return the NS records."""
        return _records(top, RdataType.NS, NS_TTL_S, self._nameservers)


Addresses = Callable[[int], Sequence[str] | None]
"""Returns the addresses for a client in the order of the answer. The argument is the IP version, 4
or 6. None if no node serves clients."""


def answer(
    wire: bytes, zones: Zones, addresses: Addresses, *, by_tcp: bool, is_too_much: bool = False
) -> tuple[DnsOutcome, bytes]:
    """Return what happened to a message, and the answer, which is empty if there is none.

    Args:
        is_too_much: only ask the client to retry over TCP.
    """
    if len(wire) < _HEADER.size or wire[2] & _ANSWER_FLAG:
        return DnsOutcome.IGNORED, b""
    if dns.opcode.from_flags(int.from_bytes(wire[2:4], "big")) is not dns.opcode.QUERY:
        return DnsOutcome.UNSUPPORTED, _head_alone(wire, dns.rcode.NOTIMP)
    try:
        question = read(wire)
    except MalformedError:
        return DnsOutcome.MALFORMED, _head_alone(wire, dns.rcode.FORMERR)
    reply = _begin(question)
    if is_too_much:
        reply.flags |= dns.flags.TC
        outcome = DnsOutcome.BY_TCP
    else:
        outcome = _fill(reply, question, zones, addresses)
    size_max = TCP_BYTES_MAX if by_tcp else _room(question.edns)
    encoded = reply.to_wire(max_size=size_max, prefer_truncation=True)
    is_cut = encoded[2] & (dns.flags.TC >> 8)
    return (DnsOutcome.BY_TCP if is_cut else outcome), encoded


def _room(edns: Edns | None) -> int:
    if edns is None:
        return DATAGRAM_BYTES
    return min(max(edns.payload_bytes, DATAGRAM_BYTES), DATAGRAM_BYTES_MAX)


def _head_alone(wire: bytes, rcode: dns.rcode.Rcode) -> bytes:
    """Return a header-only error, which is never longer than the message that it answers."""
    flags = int.from_bytes(wire[2:4], "big") & (0x7800 | dns.flags.RD)
    return wire[:2] + (flags | dns.flags.QR | rcode).to_bytes(2, "big") + _EMPTY


def _begin(question: DnsQuestion) -> dns.message.Message:
    reply = dns.message.QueryMessage(id=question.number)
    reply.flags = dns.flags.QR | (dns.flags.RD if question.is_recursive else 0)
    reply.question = [dns.rrset.RRset(question.name, question.rdclass, question.kind)]
    if question.edns is not None:
        flags = dns.flags.DO if question.edns.wants_dnssec else 0
        reply.use_edns(0, flags, DATAGRAM_BYTES_MAX)
    return reply


def _fill(
    reply: dns.message.Message, question: DnsQuestion, zones: Zones, addresses: Addresses
) -> DnsOutcome:
    if question.edns is not None and question.edns.version:
        reply.set_rcode(dns.rcode.BADVERS)
        return DnsOutcome.UNSUPPORTED
    top = zones.top_of(question.name)
    is_known = question.rdclass == dns.rdataclass.IN and question.kind not in _REFUSED_TYPES
    if top is None or not is_known:
        reply.set_rcode(dns.rcode.REFUSED)
        return DnsOutcome.REFUSED
    if question.kind == RdataType.TXT and (texts := zones.texts.get(question.name)):
        reply.flags |= dns.flags.AA
        reply.answer = [_records(question.name, RdataType.TXT, TXT_TTL_S, texts)]
        return DnsOutcome.ANSWERED
    if question.name != top:
        reply.flags |= dns.flags.AA
        reply.authority = [zones.soa(top)]
        if zones.exists(question.name):
            return DnsOutcome.NO_DATA
        reply.set_rcode(dns.rcode.NXDOMAIN)
        return DnsOutcome.NO_NAME
    return _fill_at_top(reply, question, zones, addresses)


def _fill_at_top(
    reply: dns.message.Message, question: DnsQuestion, zones: Zones, addresses: Addresses
) -> DnsOutcome:
    top = question.name
    found = None
    if question.kind == RdataType.SOA:
        found = zones.soa(top)
    elif question.kind == RdataType.NS:
        found = zones.nameservers(top)
    for kind, version in ((RdataType.A, 4), (RdataType.AAAA, 6)):
        if found is None and question.kind in (kind, RdataType.ANY):
            chosen = addresses(version)
            if chosen is None:
                reply.set_rcode(dns.rcode.SERVFAIL)
                return DnsOutcome.UNSERVED
            if chosen:
                found = _records(top, kind, zones.ttl_s, chosen[:ADDRESSES_MAX])
    reply.flags |= dns.flags.AA
    if found is None:
        reply.authority = [zones.soa(top)]
        return DnsOutcome.NO_DATA
    reply.answer = [found]
    return DnsOutcome.ANSWERED


def _records(
    owner: dns.name.Name, kind: RdataType, ttl_s: int, texts: Iterable[str]
) -> dns.rrset.RRset:
    return dns.rrset.from_rdata_list(owner, ttl_s, [_record(kind, text) for text in texts])


RECORDS_KEPT_MAX: Final = 1_024
"""The records that are remembered, because it takes time to parse them."""


@lru_cache(RECORDS_KEPT_MAX)
def _record(kind: RdataType, text: str) -> dns.rdata.Rdata:
    return dns.rdata.from_text(dns.rdataclass.IN, kind, text)
