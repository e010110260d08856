"""A name server that hears anything: it answers questions alone, shortly, and as others read them.

Input: a byte that says how the message comes, then the message.
"""

from collections.abc import Callable, Iterator

import dns.exception
import dns.flags
import dns.message
import dns.rcode

from meshlb.nameserver.messages import DATAGRAM_BYTES_MAX, DnsOutcome, Zones, answer

ZONES = Zones(["www.shop.example", "a.b.shop.example"], ["lb-1.shop.example"], ttl_s=5)
ADDRESSES = {4: ["203.0.113.1", "203.0.113.2"], 6: ["2001:db8::1"]}

Answer = Callable[..., tuple[DnsOutcome, bytes]]

WORDS = (
    *("\3www\4shop\7example\0", "\1a\1b", "\xc0\x0c", "\0\1\0\1", "\0\x1c\0\1", "\0\6\0\1"),
    *("\0\0\x29\4\xd0\0\0\0\0\0\0", "\0\0\x29\2\0\0\1\0\0\0\0", "\0\xff\0\1", "\0\0\xfa\0\xff"),
)
"""Names, types, and records of EDNS."""


def check(given: bytes, ours: Answer = answer) -> None:
    """Raises what must not happen."""
    how, message = given[:1], given[1:]
    by_tcp, is_too_much = how == b"\1", how == b"\2"
    outcome, said = ours(message, ZONES, ADDRESSES.get, by_tcp=by_tcp, is_rate_limited=is_too_much)
    if len(message) < 12 or message[2] & 0x80:
        assert said == b"", "it answers what is no question"
        return
    assert by_tcp or len(said) <= DATAGRAM_BYTES_MAX
    assert said[:2] == message[:2]
    assert said[2] & 0x80
    if outcome in (DnsOutcome.MALFORMED, DnsOutcome.BY_TCP) or len(said) == 12:
        assert len(said) <= len(message) + 11, "longer than what it answers"
    if len(said) == 12:
        return
    read, asked = dns.message.from_wire(said), question_in(message)
    if asked is not None:
        assert read.question == asked.question, "another question than others read"
        assert read.question[0].name.labels == asked.question[0].name.labels, "in other letters"
        assert (read.edns < 0) == (asked.edns < 0)


def question_in(message: bytes) -> dns.message.Message | None:
    """As dnspython reads the whole of it."""
    try:
        return dns.message.from_wire(message, keyring=False)
    except dns.exception.DNSException, ValueError:
        return None


def seeds() -> Iterator[bytes]:
    for how in (b"\0", b"\1", b"\2"):
        for name in ("wWw.shop.example", "x.www.shop.example", "b.shop.example", "example.com"):
            for kind in ("A", "AAAA", "SOA", "NS", "ANY", "TXT"):
                yield how + dns.message.make_query(name, kind, id=7).to_wire()
            yield how + dns.message.make_query(name, "A", id=7, want_dnssec=True).to_wire()
            yield how + dns.message.make_query(name, "A", id=7, use_edns=1).to_wire()
        yield how + ours_back()


def ours_back() -> bytes:
    """An answer, as it would come from another server."""
    return answer(
        dns.message.make_query("www.shop.example", "A").to_wire(), ZONES, ADDRESSES.get, by_tcp=True
    )[1]
