"""Certificates with which a node starts, but which clients refuse."""

import re
import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest
from cryptography.hazmat.primitives.asymmetric import ec

from meshlb.config import parse
from meshlb.config.advice import refused_certificates
from meshlb.config.certificates.certificate_advice import warnings
from tests.fakes.certificates import BOTH_ROLES, DAY, Authority


@pytest.fixture
def middle(tmp_path: Path) -> Authority:
    return Authority(tmp_path, "middle", issuer=Authority(tmp_path, "root"))


def warned(folder: Path, cert: str, more: str = "", *, with_guesses: bool = True) -> list[str]:
    text = f"""
[[listener]]
name = "web"
bind = "127.0.0.1:443"
routes = [{{ refuse = 404 }}]
tls = {{ cert = "{cert}", key = "shop.key"{more} }}
"""
    return list(warnings(parse(text, directory=folder), with_guesses=with_guesses))


@pytest.mark.skipif(shutil.which("openssl") is None, reason="needs openssl")
def test_the_command_in_the_warning_adds_a_missing_intermediate(middle: Authority) -> None:
    middle.sign("shop")
    (warning,) = warned(middle.directory, "shop.pem")
    assert "the certificate of CN=middle is missing" in warning
    (command,) = re.findall("`(.*)`", warning.replace("INTERMEDIATE", str(middle.ca)))
    subprocess.run(["sh", "-ec", command], check=True)
    assert warned(middle.directory, "shop.pem-fullchain.pem") == []


def test_only_a_ca_that_publishes_its_certificate_is_certainly_missing(middle: Authority) -> None:
    middle.sign("shop")
    assert warned(middle.directory, "shop.pem", with_guesses=False) == []
    middle.sign("shop", issuer_url="http://ca.example/a;b.der")
    (warning,) = warned(middle.directory, "shop.pem", with_guesses=False)
    assert "curl -fsS 'http://ca.example/a;b.der' | openssl x509" in warning


def test_an_expired_intermediate_is_named(tmp_path: Path) -> None:
    middle = Authority(tmp_path, "middle", issuer=Authority(tmp_path, "root"), ends=-DAY / 2)
    cert = middle.sign("shop").cert
    cert.write_bytes(cert.read_bytes() + middle.ca.read_bytes())
    (warning,) = warned(tmp_path, "shop.pem")
    assert "the certificate of CN=middle has expired" in warning


def test_a_root_that_the_configuration_trusts_is_not_missing(tmp_path: Path) -> None:
    Authority(tmp_path, "root").sign("shop")
    assert warned(tmp_path, "shop.pem", ', client_ca = "root.pem"') == []


def test_an_intermediate_among_other_roots_needs_its_own_root(middle: Authority) -> None:
    other = Authority(middle.directory, "other")
    other.sign("shop")
    (middle.directory / "ca.pem").write_bytes(other.ca.read_bytes() + middle.ca.read_bytes())
    (warning,) = warned(middle.directory, "shop.pem", ', client_ca = "ca.pem"')
    assert "certificates from CN=middle are refused" in warning


PORT_TLS = 'tls = { cert = "shop.pem", key = "shop.key", client_ca = "ca.pem" }'
CA_FILE_USERS = {
    "host": '[listener.tls]\ncert = "shop.pem"\nkey = "shop.key"\n'
    'hosts = [{ names = ["a.example"], client_ca = "ca.pem" }]',
    "acme": '[listener.tls]\nacme = { names = ["a.example"], ca_file = "ca.pem" }',
    "admin": f"[admin]\n{PORT_TLS}",
    "redis": f'[redis]\nbind = "127.0.0.1:6379"\n{PORT_TLS}',
    "webhook": '[webhook]\nurl = "https://a.example/"\nca_file = "ca.pem"',
    "kubernetes": '[kubernetes]\nca_file = "ca.pem"',
}


@pytest.mark.parametrize("user", CA_FILE_USERS)
def test_every_ca_file_is_checked_for_a_missing_root(middle: Authority, user: str) -> None:
    other = Authority(middle.directory, "other")
    other.sign("shop")
    (middle.directory / "ca.pem").write_bytes(other.ca.read_bytes() + middle.ca.read_bytes())
    text = f"""
node.data_dir = "state"
[[listener]]
name = "web"
bind = "127.0.0.1:443"
routes = [{{ refuse = 404 }}]
{CA_FILE_USERS[user]}
"""
    found = list(refused_certificates(parse(text, directory=middle.directory)))
    assert ["certificates from CN=middle are refused" in each for each in found] == [True]


@pytest.mark.parametrize(
    ("how", "expected"),
    [
        ({"names": ()}, "has no alternative names"),
        ({"roles": BOTH_ROLES[1:]}, "lacks the extended key usage serverAuth"),
        ({"private_key": ec.generate_private_key(ec.SECP256K1())}, "this one is secp256k1"),
    ],
)
def test_a_certificate_that_browsers_refuse_is_named(
    middle: Authority, how: dict[str, Any], expected: str
) -> None:
    middle.sign("shop", **how)
    (warning,) = warned(middle.directory, "shop.pem", with_guesses=False)
    assert expected in warning
