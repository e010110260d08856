"""Which CAs are trusted for a receiver, and which for a heartbeat monitor."""

import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest

from meshlb.config.schema.webhook import WebhookSettings
from meshlb.net.webhook_client import ping, post
from tests.fakes.certificates import Authority


class Accepting(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.send_response(204)
        self.end_headers()

    def do_POST(self) -> None:
        self.do_GET()


@pytest.mark.parametrize("issuer", ["system", "file", "unknown"])
def test_ca_file_replaces_the_systems_cas_only_for_the_receiver(
    issuer: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    authorities = {}
    for name in ("system", "file", "unknown"):
        (tmp_path / name).mkdir()
        authorities[name] = Authority(tmp_path / name)
    monkeypatch.setenv("SSL_CERT_FILE", str(authorities["system"].ca))
    with HTTPServer(("127.0.0.1", 0), Accepting) as server:
        context = authorities[issuer].sign("localhost").server_context()
        server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        url = f"https://localhost:{server.server_port}/"
        settings = WebhookSettings.model_validate(
            {"url": url, "heartbeat_url": url, "ca_file": str(authorities["file"].ca)}
        )
        ping_failure = ping(settings)
        post_failure = post(settings, {})
        server.shutdown()
    assert (ping_failure is None) == (issuer != "unknown"), ping_failure
    assert (post_failure is None) == (issuer == "file"), post_failure
