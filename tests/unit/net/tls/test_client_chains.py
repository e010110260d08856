"""The chains of clients, with handshakes in memory; the proxy's tests have reloads."""

import ssl
from contextlib import suppress
from pathlib import Path

import pytest

from meshlb.net.tls.channel import direct_openssl
from meshlb.net.tls.client_chains import INTERMEDIATES_BYTES_MAX, chain_of, verify_again
from tests.fakes.certificates import DAY, Authority, unverified

pytestmark = pytest.mark.skipif(direct_openssl() is None, reason="OpenSSL 3 is not installed")


def trusting(authority: Authority) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_verify_locations(authority.ca)
    context.verify_mode = ssl.CERT_REQUIRED
    return context


def is_trusted(chain: bytes, context: ssl.SSLContext) -> bool:
    found = verify_again(chain, context)
    return found is not None and not found.error


def test_a_chain_keeps_only_as_many_intermediates_as_fit(tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    files, context = authority.sign("ann"), trusting(authority)
    context.load_cert_chain(files.cert, files.key)
    own = ssl.PEM_cert_to_DER_cert(files.cert.read_text())
    files.cert.write_text(files.cert.read_text() + authority.ca.read_text() * 50)
    client_context = unverified()
    client_context.load_cert_chain(files.cert, files.key)
    up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
    client, server = client_context.wrap_bio(down, up), context.wrap_bio(up, down, server_side=True)
    for end in (client, server) * 3:
        with suppress(ssl.SSLWantReadError):
            end.do_handshake()
    chain = chain_of(server)
    assert INTERMEDIATES_BYTES_MAX // 2 < len(chain.removeprefix(own)) <= INTERMEDIATES_BYTES_MAX
    assert is_trusted(chain, context)


def test_a_clock_that_is_behind_cuts_nobody_off_but_a_damaged_chain_does(tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    early = authority.sign("ann", begins=DAY)
    chain, context = ssl.PEM_cert_to_DER_cert(early.cert.read_text()), trusting(authority)
    assert is_trusted(chain, context)
    assert not any(is_trusted(chain[:end], context) for end in range(len(chain)))
    assert not is_trusted(chain[:-1] + bytes([chain[-1] ^ 1]), context)
