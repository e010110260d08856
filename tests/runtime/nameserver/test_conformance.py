"""The name server does what others expect of one, as dig sees it (RFC 8906, section 8)."""

import pytest
import trio

from meshlb.nameserver.messages import DnsOutcome, Zones, answer
from meshlb.net.sockets.tcp import bind_tcp, bind_udp
from tests.peers.harness.backends import require
from tests.runtime.nameserver.echo_server import PATIENCE_S, served

NAME = "www.shop.example"
ZONES = Zones([NAME], ["lb-1.shop.example"], ttl_s=5)

CONFORMING = {
    "+noedns +norec SOA": (("status: NOERROR", "flags: qr aa;", "ANSWER: 1"), ("OPT PSEUDO",)),
    "+noedns +norec TYPE1000": (("status: NOERROR", "ANSWER: 0", "flags: qr aa;"), ()),
    "+noedns +norec +cdflag SOA": (("status: NOERROR", "flags: qr aa;"), ()),
    "+noedns +norec +adflag SOA": (("status: NOERROR", "flags: qr aa;"), ()),
    "+noedns +norec +zflag SOA": (("status: NOERROR", "flags: qr aa;"), ("MBZ",)),
    "+noedns +rec SOA": (("status: NOERROR", "flags: qr aa rd;"), ()),
    "+noedns +norec +opcode=15 +header-only": (("status: NOTIMP", "opcode: RESERVED15"), (" aa",)),
    "+noedns +norec +tcp SOA": (("status: NOERROR", "flags: qr aa;"), ()),
    "+edns=0 +nocookie +norec SOA": (("status: NOERROR", "EDNS: version: 0", "ANSWER: 1"), ()),
    "+edns=1 +noednsneg +nocookie +norec SOA": (("status: BADVERS", "version: 0"), ("ANSWER: 1",)),
    "+edns=0 +ednsopt=100 +nocookie +norec SOA": (("status: NOERROR", "version: 0"), ("OPT=100",)),
    "+edns=0 +ednsflags=0x40 +nocookie +norec SOA": (("status: NOERROR",), ("MBZ",)),
    "+edns=0 +dnssec +nocookie +norec SOA": (("status: NOERROR", "flags: do"), ()),
    "+edns=0 +cookie +nsid +expire +subnet=0.0.0.0/0 +norec SOA": (("status: NOERROR",), ()),
    "AXFR": (("Transfer failed",), ()),
}
"""What to ask, what there has to be in the answer, and what not."""


def reply(wire: bytes, by_tcp: bool, is_too_much: bool) -> tuple[DnsOutcome, bytes]:
    return answer(wire, ZONES, lambda version: ["203.0.113.1"], by_tcp=by_tcp)


@pytest.mark.parametrize("options", CONFORMING)
async def test_it_answers_as_others_expect(options: str) -> None:
    require("dig")
    there, absent = CONFORMING[options]
    *flags, kind = options.split()
    question = [*flags, kind] if kind.startswith("+") else [*flags, NAME, kind]
    is_stream = "+tcp" in flags or kind == "AXFR"
    async with served(bind_tcp if is_stream else bind_udp, answer=reply) as (_, port):
        asked = ["dig", "@127.0.0.1", "-p", str(port), "+tries=1", "+time=60", *question]
        with trio.fail_after(PATIENCE_S):
            done = await trio.run_process(asked, capture_stdout=True, check=False)
    said = done.stdout.decode()
    assert all(word in said for word in there), said
    assert not any(word in said for word in absent), said
