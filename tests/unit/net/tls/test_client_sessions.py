"""A client's TLS session, carried from one connection to the next."""

import ssl
from contextlib import suppress

import pytest

from meshlb.net.tls.client_sessions import save_session
from meshlb.net.tls.resumption_trial import connect
from tests.fakes.certificates import Authority, unverified


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
def test_a_saved_session_outlives_its_connection_and_resumes_several_times(tmp_path, version):
    server = Authority(tmp_path).sign("a.test").server_context()
    server.maximum_version = version
    client = unverified()
    session = save_session(connect(client, server))
    assert all(connect(client, server, session).session_reused for _ in range(3))


def test_a_saved_session_resumes_after_its_connection_has_ended_without_close_notify(tmp_path):
    server = Authority(tmp_path).sign("a.test").server_context()
    client = unverified()
    to_client = ssl.MemoryBIO()
    to_server = ssl.MemoryBIO()
    client_side = client.wrap_bio(to_client, to_server)
    server_side = server.wrap_bio(to_server, to_client, server_side=True)
    for side in client_side, server_side, client_side, server_side, client_side:
        with suppress(ssl.SSLWantReadError):
            side.read(1)
    session = save_session(client_side)
    to_client.write_eof()
    with pytest.raises(ssl.SSLEOFError):
        client_side.read(1)
    assert connect(client, server, session).session_reused
