"""A real client is the same to its backend at every node, whether or not it resumes a session."""

import json
import subprocess
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.browser.chromium import Browser
from tests.fakes.certificates import Authority, Files
from tests.peers.conftest import StartMesh
from tests.peers.harness import backends
from tests.peers.harness.backends import require, tool
from tests.peers.harness.child import wait_until
from tests.peers.harness.ports import free_port
from tests.peers.harness.round_robin import RoundRobin, round_robin

VISITS = 7
"""Each has its own connection: a full handshake, and then two more at each node."""

PASSWORD = "secret"

LISTENER = """
http2 = true
tls = {{ cert = "{files.cert}", key = "{files.key}", client_ca = "{ca}" }}
headers.set_request = {{ X-Client = "{{cert_subject}}" }}
"""

SERVER = 'server {{ listen 127.0.0.1:{port}; return 200 "{name} $http_x_client\\n"; }}'

JAVA_CLIENT = """
import java.net.URI;
import java.net.http.*;

public class Visit {
    public static void main(String[] urls) throws Exception {
        for (String url : urls) {
            var request = HttpRequest.newBuilder(URI.create(url)).build();
            var body = HttpResponse.BodyHandlers.ofString();
            System.out.print(HttpClient.newHttpClient().send(request, body).body());
        }
    }
}
"""


@dataclass(frozen=True)
class ClientSetup:
    """What a client needs for its visits."""

    folder: Path
    entrance: RoundRobin
    ca: Path
    client: Files

    @property
    def url(self) -> str:
        return f"https://localhost:{self.entrance.port}/"

    def write_key_store(self) -> Path:
        """Write the client's certificate and key as PKCS #12, and return that file."""
        store = self.folder / "client.p12"
        files = ("-in", self.client.cert, "-inkey", self.client.key, "-out", store)
        run("openssl", "pkcs12", "-export", *files, "-passout", f"pass:{PASSWORD}")
        return store


def run(program: str, *arguments: object) -> list[str]:
    """Return the lines that `program` prints."""
    require(program)
    done = subprocess.run([tool(program), *map(str, arguments)], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return done.stdout.splitlines()


def visit_by_curl(site: ClientSetup) -> list[str]:
    files = ("--cacert", site.ca, "--cert", site.client.cert, "--key", site.client.key)
    closing = ("--http1.1", "--header", "Connection: close")
    return run("curl", "-sS", "--noproxy", "*", *files, *closing, *[site.url] * VISITS)


def visit_by_java(site: ClientSetup) -> list[str]:
    source, trusted = site.folder / "Visit.java", site.folder / "trusted.p12"
    source.write_text(JAVA_CLIENT)
    store = ("-keystore", trusted, "-storepass", PASSWORD)
    run("keytool", "-importcert", "-noprompt", "-file", site.ca, *store)
    options = [
        f"-Djavax.net.ssl.{option}"
        for kind, path in (("keyStore", site.write_key_store()), ("trustStore", trusted))
        for option in (f"{kind}={path}", f"{kind}Password={PASSWORD}")
    ]
    return run("java", "-XX:TieredStopAtLevel=1", *options, source, *[site.url] * VISITS)


def visit_by_chromium(site: ClientSetup) -> list[str]:
    browser = Browser(site.folder)
    browser.set_environment(HOME=str(site.folder))
    store = site.folder / ".pki" / "nssdb"
    store.mkdir(parents=True)
    run("certutil", "-N", "-d", f"sql:{store}", "--empty-password")
    run("certutil", "-A", "-d", f"sql:{store}", "-n", "ca", "-t", "C,,", "-i", site.ca)
    run("pk12util", "-d", f"sql:{store}", "-i", site.write_key_store(), "-W", PASSWORD)
    # Without this setting, Chromium asks its user to choose a certificate.
    choice = {"auto_select_certificate": {"https://localhost:*,*": {"setting": {"filters": [{}]}}}}
    preferences = site.folder / "profile" / "Default" / "Preferences"
    preferences.parent.mkdir(parents=True)
    preferences.write_text(json.dumps({"profile": {"content_settings": {"exceptions": choice}}}))
    with browser, browser.open(site.url) as page:
        answers = [page.wait_for("document.body?.textContent")]
        while len(answers) < VISITS:
            site.entrance.disconnect_clients()
            answers.append(page.evaluate("fetch('/').then((response) => response.text())"))
    return [answer.strip() for answer in answers]


@pytest.mark.parametrize("visit", [visit_by_curl, visit_by_java, visit_by_chromium])
def test_a_client_keeps_its_identity_and_its_backend_when_it_resumes_at_other_nodes(
    tmp_path: Path, start_mesh: StartMesh, visit: Callable[[ClientSetup], list[str]]
) -> None:
    origins = []
    for name in ("s1", "s2", "s3"):
        port = free_port()
        server = SERVER.format(port=port, name=name)
        origins.append(backends.nginx_with(server, name, tmp_path, port))
    backends.start(origins)
    authority = Authority(tmp_path)
    listener = LISTENER.format(files=authority.sign("localhost"), ca=authority.ca)
    mesh = start_mesh(backends=origins, sticky=['{ by = "certificate" }'], listener=listener)

    with round_robin(mesh.nodes) as entrance:
        answers = visit(ClientSetup(tmp_path, entrance, authority.ca, authority.sign("ann")))

    backend = answers[0].split()[0]
    assert answers == [f"{backend} CN=ann"] * VISITS
    for node in mesh.nodes:
        wait_until(
            lambda node=node: node.metric("meshlb_tls_handshakes_total", kind="resumed"),
            f"{node.name} has resumed a session",
        )
