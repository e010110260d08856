"""Adds and removes TXT records by dynamic update (RFC 2136), and checks which servers have them.

The records answer the DNS-01 challenges of an ACME CA.
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Final

import dns.asyncbackend
import dns.asyncquery
import dns.exception
import dns.message
import dns.name
import dns.rcode
import dns.tsig
import dns.update
import trio
from dns.rdatatype import RdataType

from meshlb.config.certificates.dns_challenge import TsigKey
from meshlb.errors import NameServerError
from meshlb.model import Address
from meshlb.net.dns.service_records import ANSWER_S, SERVER_TIMEOUT_S_MAX

TTL_S: Final = 5
"""The TTL of an added record. The CA must have dropped it from its cache by the next attempt."""

_FAILURES: Final = (dns.exception.DNSException, OSError, EOFError, trio.BrokenResourceError)


async def update(server: Address, key: TsigKey, name: str, text: str, *, adds: bool) -> None:
    """Add or remove the TXT record `text` of `name`; other records of that name stay.

    Args:
        server: the zone's primary name server.
        adds: True to add the record, False to remove it.

    Raises:
        NameServerError: the server cannot be reached, or refuses.
        trio.TooSlowError: it does not answer.
    """
    signer = dns.tsig.Key(key.name, key.secret, key.algorithm)
    try:
        owner = dns.name.from_text(name)
        message = dns.update.UpdateMessage(await _zone_of(owner, server, signer))
        if adds:
            # Require that the name is not a CNAME: the server would silently ignore the update.
            message.absent(owner, "CNAME")
            message.add(owner, TTL_S, "TXT", f'"{text}"')
        else:
            message.delete(owner, "TXT", f'"{text}"')
        rcode = (await _send_signed(message, server, signer)).rcode()
    except (dns.tsig.PeerBadTime, dns.tsig.BadTime) as error:
        raise NameServerError(f"the clocks of {server} and this node differ; set them") from error
    except dns.tsig.PeerError as error:
        raise NameServerError(f"{server} rejects the key {key.name}; check `key_file`") from error
    except _FAILURES as error:
        raise NameServerError(f"{server}: {str(error) or 'the connection was closed'}") from error

    if rcode == dns.rcode.YXRRSET:  # That requirement has failed.
        raise NameServerError("it is a CNAME record; set `alias` to its target")
    if rcode != dns.rcode.NOERROR:
        raise NameServerError(
            f"{server} answered {dns.rcode.to_text(rcode)}; allow the key {key.name} to update"
            " this TXT record"
        )


async def _zone_of(name: dns.name.Name, server: Address, signer: dns.tsig.Key) -> dns.name.Name:
    """Return the closest zone of `server` that contains `name`.

    The queries are signed, since a key may select which view of its zones the server presents.
    """
    for zone in _name_and_parents(name):
        answer = await _send_signed(dns.message.make_query(zone, "SOA", flags=0), server, signer)
        if any(rrset.name == zone and rrset.rdtype == RdataType.SOA for rrset in answer.answer):
            return zone
    raise NameServerError(f"{server} has no zone for it; set `server` to the zone's primary")


def _name_and_parents(name: dns.name.Name) -> Iterator[dns.name.Name]:
    """Yield `name`, and then each of its parents except the root."""
    while name != dns.name.root:
        yield name
        name = name.parent()


async def _send_signed(
    message: dns.message.Message, server: Address, signer: dns.tsig.Key
) -> dns.message.Message:
    message.use_tsig(signer)
    with trio.fail_after(ANSWER_S):
        return await dns.asyncquery.tcp(
            message, server.host, port=server.port, backend=dns.asyncbackend.get_backend("trio")
        )


async def query_txt_records(server: Address, name: str) -> Sequence[str]:
    """Return the TXT records that a server has for `name`; none if it does not answer."""
    with suppress(*_FAILURES), trio.move_on_after(SERVER_TIMEOUT_S_MAX):
        answer, _ = await dns.asyncquery.udp_with_fallback(
            dns.message.make_query(name, "TXT"),
            server.host,
            port=server.port,
            backend=dns.asyncbackend.get_backend("trio"),
        )
        records = (
            record for rrset in answer.answer if rrset.rdtype == RdataType.TXT for record in rrset
        )
        return [b"".join(record.strings).decode(errors="replace") for record in records]
    return ()
