"""What is said to each message, read with dnspython's own reader, as a resolver would."""

from collections.abc import Sequence

import dns.edns
import dns.flags
import dns.message
import dns.name
import dns.opcode
import dns.rcode
import dns.rdatatype
import pytest

from meshlb.nameserver.messages import (
    ADDRESSES_MAX,
    DATAGRAM_BYTES,
    DATAGRAM_BYTES_MAX,
    QUERY_BYTES_MAX,
    DnsOutcome,
    Zones,
    answer,
)

NAME = "www.shop.example"
ZONES = Zones([NAME, "deep.in.other.example"], ["lb-1.shop.example", "lb-2.shop.example"], ttl_s=5)
FOUR = ("203.0.113.1", "203.0.113.2")


def addresses(version: int) -> Sequence[str]:
    return FOUR if version == 4 else ()


def ask(
    name: str = NAME,
    kind: str = "A",
    *,
    by_tcp: bool = False,
    is_too_much: bool = False,
    found: object = addresses,
    **options: object,
) -> tuple[DnsOutcome, dns.message.Message]:
    question = dns.message.make_query(name, kind, **options)
    outcome, said = answer(
        question.to_wire(),
        ZONES,
        found,
        by_tcp=by_tcp,
        is_rate_limited=is_too_much,
    )
    read = dns.message.from_wire(said)
    assert question.is_response(read) or read.rcode() != dns.rcode.NOERROR
    assert not read.flags & (dns.flags.RA | dns.flags.AD)
    return outcome, read


def texts(said: dns.message.Message) -> list[str]:
    return sorted(record.to_text() for rrset in said.answer for record in rrset)


def test_a_name_leads_to_its_addresses_for_a_short_time() -> None:
    outcome, said = ask()
    assert outcome is DnsOutcome.ANSWERED
    assert texts(said) == [*FOUR]
    assert said.answer[0].ttl == 5
    assert said.flags & dns.flags.AA


def test_the_letters_of_a_name_come_back_as_they_were() -> None:
    for name in ("wWw.ShOp.eXaMpLe", "x.wWw.ShOp.eXaMpLe"):
        _, said = ask(name)
        assert said.question[0].name.to_text(omit_final_dot=True) == name
        for rrset in (*said.answer, *said.authority):
            assert rrset.name.to_text(omit_final_dot=True) == "wWw.ShOp.eXaMpLe"


def test_the_zone_has_a_soa_record_and_its_name_servers() -> None:
    assert texts(ask(kind="NS")[1]) == ["lb-1.shop.example.", "lb-2.shop.example."]
    (soa,) = texts(ask(kind="SOA")[1])
    assert soa == "lb-1.shop.example. hostmaster.www.shop.example. 1 3600 600 86400 5"


@pytest.mark.parametrize("kind", ["AAAA", "TXT", "MX", "CAA", "HTTPS", "DS", "TYPE1000"])
def test_other_types_have_an_empty_answer_that_holds_as_short(kind: str) -> None:
    outcome, said = ask(kind=kind)
    assert (outcome, said.rcode(), said.answer) == (DnsOutcome.NO_DATA, dns.rcode.NOERROR, [])
    (soa,) = said.authority
    assert (soa.ttl, soa[0].minimum) == (5, 5)


def test_there_is_nothing_below_a_name() -> None:
    outcome, said = ask(f"_acme-challenge.{NAME}", "TXT")
    assert (outcome, said.rcode()) == (DnsOutcome.NO_NAME, dns.rcode.NXDOMAIN)
    assert said.authority[0].name == dns.name.from_text(NAME)


def test_a_name_between_two_others_exists() -> None:
    zones = Zones(["shop.example", "a.b.shop.example"], ["ns.example"], ttl_s=5)
    question = dns.message.make_query("b.shop.example", "A").to_wire()
    outcome, _ = answer(question, zones, addresses, by_tcp=False)
    assert outcome is DnsOutcome.NO_DATA
    deepest = dns.message.make_query("x.a.b.shop.example", "A").to_wire()
    _, said = answer(deepest, zones, addresses, by_tcp=False)
    assert dns.message.from_wire(said).authority[0].name == dns.name.from_text("a.b.shop.example")


@pytest.mark.parametrize(
    ("name", "kind", "rdclass"),
    [
        ("shop.example", "A", "IN"),
        ("example.com", "ANY", "IN"),
        (".", "NS", "IN"),
        ("version.bind", "TXT", "CH"),
        (NAME, "A", "CH"),
        (NAME, "AXFR", "IN"),
    ],
)
def test_everything_else_is_refused(name: str, kind: str, rdclass: str) -> None:
    outcome, said = ask(name, kind, rdclass=rdclass)
    assert (outcome, said.rcode()) == (DnsOutcome.REFUSED, dns.rcode.REFUSED)
    assert not said.answer
    assert not said.authority


def test_a_question_for_any_type_gets_one() -> None:
    assert texts(ask(kind="ANY")[1]) == [*FOUR]
    six = {4: [], 6: ["2001:db8::1"]}
    assert texts(ask(kind="ANY", found=six.get)[1]) == ["2001:db8::1"]


def test_without_a_serving_node_the_answer_is_servfail() -> None:
    outcome, said = ask(found=lambda version: None)
    assert (outcome, said.rcode()) == (DnsOutcome.UNSERVED, dns.rcode.SERVFAIL)
    assert ask(kind="SOA", found=lambda version: None)[0] is DnsOutcome.ANSWERED


def test_an_answer_has_only_so_many_addresses_and_fits_into_every_datagram() -> None:
    many = [f"2001:db8::{number:x}" for number in range(ADDRESSES_MAX + 1)]
    longest = ".".join(["x" * 59] * 4)
    zones = Zones([longest], ["ns.example"], ttl_s=5)
    question = dns.message.make_query(longest, "AAAA", use_edns=0).to_wire()
    outcome, said = answer(question, zones, lambda version: many, by_tcp=False)
    assert outcome is DnsOutcome.ANSWERED
    assert len(texts(dns.message.from_wire(said))) == ADDRESSES_MAX
    assert len(said) <= DATAGRAM_BYTES


def test_an_answer_too_long_for_udp_is_truncated_and_complete_over_tcp() -> None:
    zones = Zones([NAME], [f"{n}{'x' * 50}.{'y' * 60}.example" for n in range(20)], ttl_s=5)
    for payload, by_tcp, is_cut in ((0, False, True), (65_000, False, True), (0, True, False)):
        question = dns.message.make_query(NAME, "NS", use_edns=0, payload=payload).to_wire()
        outcome, said = answer(question, zones, addresses, by_tcp=by_tcp)
        read = dns.message.from_wire(said)
        assert bool(read.flags & dns.flags.TC) is is_cut
        assert outcome is (DnsOutcome.BY_TCP if is_cut else DnsOutcome.ANSWERED)
        assert by_tcp or len(said) <= DATAGRAM_BYTES_MAX


def test_a_client_that_asks_too_often_gets_no_more_than_it_has_sent() -> None:
    question = dns.message.make_query(NAME, "A", use_edns=0).to_wire()
    outcome, said = answer(question, ZONES, addresses, by_tcp=False, is_rate_limited=True)
    assert outcome is DnsOutcome.BY_TCP
    assert len(said) <= len(question)
    assert dns.message.from_wire(said).flags & dns.flags.TC


def test_edns_is_answered_with_edns_and_nothing_else_is() -> None:
    option = dns.edns.GenericOption(100, b"x")
    _, said = ask(use_edns=0, options=[option], want_dnssec=True)
    assert (said.edns, said.payload, said.options) == (0, DATAGRAM_BYTES_MAX, ())
    assert said.ednsflags == dns.flags.DO
    assert ask()[1].edns == -1


@pytest.mark.parametrize("opcode", [dns.opcode.NOTIFY, dns.opcode.UPDATE, 15])
def test_other_operations_are_not_known(opcode: int) -> None:
    wire = bytearray(dns.message.make_query(NAME, "A").to_wire())
    wire[2] = opcode << 3
    outcome, said = answer(bytes(wire), ZONES, addresses, by_tcp=False)
    assert outcome is DnsOutcome.UNSUPPORTED
    assert said == bytes([wire[0], wire[1], 0x80 | opcode << 3, dns.rcode.NOTIMP, *bytes(8)])


def test_an_answer_is_never_answered() -> None:
    _, said = answer(dns.message.make_query(NAME, "A").to_wire(), ZONES, addresses, by_tcp=False)
    for message in (said, b"", said[:2] + b"\0" * 9):
        assert answer(message, ZONES, addresses, by_tcp=False) == (DnsOutcome.IGNORED, b"")


QUESTION = dns.message.make_query(NAME, "A", id=7, flags=0).to_wire()
OPT = b"\0\0\x29\x04\xd0\0\0\0\0\0\0"


def counts(*numbers: int) -> bytes:
    return b"".join(number.to_bytes(2, "big") for number in numbers)


@pytest.mark.parametrize(
    "wire",
    [
        QUESTION[:-1],
        QUESTION + b"\0",
        QUESTION[:4] + counts(0, 0, 0, 0),
        QUESTION[:4] + counts(2, 0, 0, 0) + 2 * QUESTION[12:],
        QUESTION[:4] + counts(1, 1, 0, 0) + QUESTION[12:] + OPT,
        QUESTION[:4] + counts(1, 0, 0, 1) + QUESTION[12:],
        QUESTION[:4] + counts(1, 0, 0, 2) + QUESTION[12:] + 2 * OPT,
        QUESTION[:4] + counts(1, 0, 0, 1) + QUESTION[12:] + b"\1x" + OPT,
        QUESTION[:4] + counts(1, 0, 0, 5) + QUESTION[12:] + 5 * b"\0\0\1\0\1\0\0\0\0\0\0",
        QUESTION[:12] + b"\xc0\x0c\0\1\0\1",
        QUESTION[:12] + b"\x41x\0\0\1\0\1",
        QUESTION.ljust(QUERY_BYTES_MAX + 1, b"\0"),
    ],
)
def test_a_malformed_query_gets_formerr(wire: bytes) -> None:
    outcome, said = answer(wire, ZONES, addresses, by_tcp=False)
    assert outcome is DnsOutcome.MALFORMED
    assert said == b"\0\7\x80\1" + bytes(8)


def test_a_well_formed_question_that_is_too_long_is_refused() -> None:
    for size_bytes, outcome in (
        (QUERY_BYTES_MAX, DnsOutcome.ANSWERED),
        (QUERY_BYTES_MAX + 1, DnsOutcome.MALFORMED),
    ):
        wire = dns.message.make_query(NAME, "A", use_edns=0, pad=size_bytes).to_wire(
            max_size=size_bytes
        )
        assert answer(wire, ZONES, addresses, by_tcp=True)[0] is outcome
