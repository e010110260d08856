"""What nginx and HAProxy did with the certificates of clients is carried over."""

import tomllib
from pathlib import Path
from typing import Any

from meshlb.migration.convert import convert
from tests.fakes.certificates import Authority

NGINX = """
events {}
http {
  upstream app { hash $ssl_client_fingerprint; server 10.0.0.1:443; }
  ssl_certificate site.pem; ssl_certificate_key site.key;
  server { listen 443 ssl; server_name www.test; location / { proxy_pass http://10.0.0.2; } }
  server {
    listen 443 ssl; server_name agents.test;
    ssl_client_certificate authority.pem; ssl_verify_client optional; ssl_crl revoked.pem;
    ssl_verify_depth 2;
    location / {
      if ($ssl_client_s_dn != "CN=a.b") { return 403; }
      proxy_set_header X-Subject $ssl_client_s_dn;
      proxy_set_header Host $host;
      proxy_ssl_server_name on; proxy_ssl_name $host; proxy_pass https://app;
    }
  }
}
"""

HAPROXY = """
defaults
    mode http
frontend web
    bind :443 ssl crt both.pem ca-file authority.pem verify optional crl-file revoked.pem
    http-request deny unless { ssl_c_used }
    http-request set-header X-Name %{+Q}[ssl_c_s_dn(cn)]
    http-request set-header Client-Cert :%[ssl_c_der,base64]:
    default_backend app
backend app
    stick-table type binary len 20 size 1k expire 1h
    stick on ssl_c_sha1
    server s1 10.0.0.1:443 ssl verify none sni req.hdr(host)
"""


def converted(folder: Path, name: str, text: str) -> tuple[dict[str, Any], dict[str, Any]]:
    """The listener, and the pool `app`."""
    authority = Authority(folder)
    files = authority.sign("site")
    (folder / "both.pem").write_bytes(files.cert.read_bytes() + files.key.read_bytes())
    (folder / "revoked.pem").write_bytes(authority.revoking())
    (folder / name).write_text(text)
    found = convert(folder / name, directory=folder)
    assert not list(found.notes.warnings())
    document = tomllib.loads(found.text)
    pool = document["pool"]["app"]
    assert pool["sticky"][0]["by"] == "certificate"
    assert pool["tls"]["use_request_host"] is True
    demands = {"client_ca": str(authority.ca), "client_crl": str(folder / "revoked.pem")}
    return document["listener"][0], {**demands, "client_verify": "optional"}


def test_one_server_of_nginx_asks_for_certificates(tmp_path: Path) -> None:
    listener, demands = converted(tmp_path, "nginx.conf", NGINX)
    assert "client_ca" not in listener["tls"]
    assert listener["tls"]["hosts"] == [
        {"names": ["agents.test"], **demands, "client_verify_depth": 2}
    ]
    refusal, served = (each for each in listener["routes"] if each.get("host") == "agents.test")
    assert refusal["unless"] == [{"certificate_regex": {"subject": r"^CN=a\.b$"}}]
    assert served["headers"]["set_request"]["X-Subject"] == "{cert_subject}"


def test_haproxy_asks_for_optional_certificates(tmp_path: Path) -> None:
    listener, demands = converted(tmp_path, "haproxy.cfg", HAPROXY)
    assert listener["tls"].items() >= demands.items()
    assert listener["routes"][0]["unless"] == [{"certificate": {"verify": "SUCCESS"}}]
    assert listener["headers"]["set_request"] == {
        "X-Name": '"{cert_common_name}"',
        "Client-Cert": ":{cert_base64}:",
    }
