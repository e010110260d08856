"""Every client accepts a CA without `keyUsage`, as a plain `openssl req -x509` makes it."""

import ssl
from collections.abc import Callable
from pathlib import Path

import pytest
import requests

import meshlb
from meshlb.cli.client import ClientTls, client_context
from meshlb.config.certificates.loading import trusting
from meshlb.config.schema import PoolTlsSettings
from meshlb.net.requests_trust import TrustingAdapter
from meshlb.net.tls.resumption_trial import connect
from meshlb.net.tls.to_backends import UpstreamTls
from tests.fakes.certificates import Authority


def to_https_proxy() -> ssl.SSLContext:
    """Return the context with which a request for an `http://` URL reaches an HTTPS proxy."""
    with requests.Session() as session:
        TrustingAdapter(None).mount(session)
        adapter = session.get_adapter("http://a.test/")
        return adapter.proxy_manager_for("https://proxy.test").connection_pool_kw["ssl_context"]


CLIENTS = {
    "admin API": lambda: ClientTls().context(),
    "drill": lambda: client_context(trusts_system=True),
    "backend": lambda: UpstreamTls(PoolTlsSettings(), pool="app").context,
    "other servers": lambda: trusting(None),
    "proxy": to_https_proxy,
}


@pytest.mark.parametrize("new_context", CLIENTS.values(), ids=CLIENTS)
def test_a_client_accepts_such_a_ca_among_the_systems_and_no_other(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, new_context: Callable[[], ssl.SSLContext]
) -> None:
    authority = Authority(tmp_path, has_key_usage=False)
    monkeypatch.setenv("SSL_CERT_FILE", str(authority.ca))
    client = new_context()
    client.check_hostname = False
    assert connect(client, authority.sign("a.test").server_context()).getpeercert()
    with pytest.raises(ssl.SSLCertVerificationError):
        connect(client, Authority(tmp_path, "stranger").sign("b.test").server_context())


def test_no_module_uses_the_default_context_which_refuses_such_a_ca() -> None:
    modules = Path(meshlb.__file__).parent.rglob("*.py")
    assert [path for path in modules if "create_default_context(" in path.read_text()] == []
