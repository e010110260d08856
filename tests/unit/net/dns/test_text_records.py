"""Long answers, and a server that is down; `tests/peers/tls/test_acme_dns.py` has BIND."""

import socket
from contextlib import closing

import pytest

from meshlb.config.certificates.dns_challenge import TsigKey
from meshlb.errors import NameServerError
from meshlb.model import Address
from meshlb.net.dns.text_records import query_txt_records, update
from tests.fakes.name_server import NameServer


async def test_the_records_of_a_hundred_names_at_one_alias_are_all_seen() -> None:
    with closing(NameServer()) as server:
        texts = server.records["proofs.test", "TXT"] = [f"{number:043}" for number in range(100)]
        assert (
            sorted(await query_txt_records(Address("127.0.0.1", server.port), "proofs.test"))
            == texts
        )


async def test_a_server_that_is_down_is_named() -> None:
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        server = Address(*closed.getsockname())
        with pytest.raises(NameServerError, match=f"{server}: .*refused"):
            await update(server, TsigKey("acme", "hmac-sha256", "c2Vj"), "a.test", "x", adds=True)
