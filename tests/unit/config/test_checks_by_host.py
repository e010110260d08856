"""Which demands on clients apply to a host."""

from pathlib import Path

from meshlb.config.schema.client_checks import ClientChecksByHost
from meshlb.config.schema.sites import Site, Sites
from meshlb.config.schema.tls import ClientCheckSettings, TlsHostSettings, TlsSettings


def test_the_files_hosts_come_first_and_a_site_of_its_own_leaves_a_wildcard() -> None:
    own = TlsHostSettings.model_construct(names=("a.shop.test",), client_ca=Path("own"))
    of_site = ClientCheckSettings.model_construct(client_ca=Path("site"))
    sites = Sites({"*.shop.test": Site(client_check=of_site), "open.shop.test": Site()})
    checks = ClientChecksByHost(TlsSettings.model_construct(hosts=(own,)), sites)
    hosts = b"a.shop.test", b"b.shop.test", b"open.shop.test", b""
    assert [checks.find(host).client_ca for host in hosts] == [
        Path("own"),
        Path("site"),
        None,
        None,
    ]
    assert not checks.differ(b"b.shop.test", b"c.shop.test")
