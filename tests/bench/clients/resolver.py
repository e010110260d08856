"""The clients' resolver, which always names one address first: `resolver.py METHOD ADDRESS…`."""

import socket
import sys
from contextlib import suppress

import dns.exception
import dns.message
import dns.query
import dns.rrset


def serve(method: str, first: str, *others: str) -> None:
    sock = socket.socket(type=socket.SOCK_DGRAM)
    sock.bind(("127.0.0.1", 53))
    while True:
        wire, client = sock.recvfrom(1500)
        query = dns.message.from_wire(wire)
        response = dns.message.make_response(query, recursion_available=True)
        if query.question[0].to_text() == "shop.test. IN A":
            ttl, addresses = 60, [first, *others]
            if method == "answering":  # The best case: it asks a live node, and caches nothing.
                with suppress(dns.exception.DNSException, OSError, IndexError):
                    answer = dns.query.udp(query, others[0], 2).answer[0]
                    ttl, addresses = answer.ttl, sorted(map(str, answer), key=first.__ne__)
            for address in addresses:  # The records of one set would be shuffled.
                response.answer.append(dns.rrset.from_text("shop.test.", ttl, "IN", "A", address))
        sock.sendto(response.to_wire(), client)


if __name__ == "__main__":
    serve(*sys.argv[1:])
