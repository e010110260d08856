"""A client's TLS session, carried from one connection to the next."""

import ssl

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
