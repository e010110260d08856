"""TLS at the admin API, as its clients and an observer of the network see it."""

import json
import socket
import ssl
import subprocess
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.client import HTTPConnection, HTTPSConnection
from pathlib import Path

import pytest

from tests.fakes.certificates import DAY, Authority
from tests.peers.harness.backends import require
from tests.peers.harness.child import PATIENCE_S, Child, wait_until
from tests.peers.harness.empty_machines import INIT, STATUS_PAGE, EmptyMachine, flags, get, run
from tests.peers.harness.network import Host

ALL_PROTOCOLS = socket.htons(3)


@contextmanager
def captured(host: Host) -> Iterator[bytearray]:
    """Collect the packets that a host exchanges with other hosts."""
    packets, is_over = bytearray(), threading.Event()
    with host.entered():
        sock = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, ALL_PROTOCOLS)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 8 << 20)
    sock.settimeout(0.02)

    def read() -> None:
        while True:
            try:
                packet, (interface, *_) = sock.recvfrom(1 << 17)
            except TimeoutError:
                if is_over.is_set():
                    return
            else:
                packets.extend(packet if interface != "lo" else b"")

    reader = threading.Thread(target=read)
    reader.start()
    with sock:
        try:
            yield packets
        finally:
            is_over.set()
            reader.join()


def refusal(client: EmptyMachine, *words: str) -> str:
    done = client.meshlb("members", *words)
    assert done.returncode == 1, done.stdout + done.stderr
    return done.stderr


def scrape(nodes: list[EmptyMachine], host: Host, scheme: str, folder: Path) -> None:
    """Run Prometheus until it has the metrics of all nodes."""
    files = nodes[0].folder
    job = {
        "job_name": "meshlb",
        "scheme": scheme,
        "scrape_interval": "2s",
        "authorization": {"credentials_file": str(files / "token")},
        "tls_config": {"ca_file": str(files / "ca.pem")} if scheme == "https" else {},
        "static_configs": [{"targets": [f"{each.host.address}:7900" for each in nodes]}],
    }
    (folder / "prometheus.yml").write_text(json.dumps({"scrape_configs": [job]}))
    argv = [
        "prometheus",
        f"--config.file={folder}/prometheus.yml",
        f"--storage.tsdb.path={folder}/db",
    ]
    prometheus = Child("prometheus", argv, folder / "prometheus.log", place=host)

    def are_up() -> bool:
        try:
            with closing(HTTPConnection("127.0.0.1", 9090)) as api:
                return get(host, api, "/api/v1/targets")[1].count(b'"health":"up"') == len(nodes)
        except OSError:
            return False

    prometheus.start()
    try:
        wait_until(are_up, "Prometheus has scraped all nodes")
    finally:
        prometheus.kill()


@pytest.mark.parametrize("scheme", ["https", "http"])
def test_a_capture_has_secrets_only_without_tls(machines, scheme, tmp_path):
    require("prometheus")
    require("redis-cli")
    first, second, client = machines
    has_tls, folder, value = scheme == "https", first.folder, "the-cart-of-a-user"

    def redis(node: EmptyMachine, *words: str) -> str:
        tls = ["--tls", "--cacert", str(folder / "ca.pem")] * has_tls
        argv = ["redis-cli", *tls, "-h", node.host.address, "-a", secrets["redis-password"], *words]
        with client.host.entered():
            return subprocess.run(argv, capture_output=True, text=True, timeout=PATIENCE_S).stdout

    with captured(first.host) as at_first, captured(second.host) as at_second:
        invitation = first.set_up(*INIT, "--redis", *["--tls"] * has_tls).split()[-1]
        names = ("token", "redis-password", "secret")
        secrets = {name: (folder / name).read_text().strip() for name in names}
        with captured(second.host) as of_join:
            second.set_up("join", invitation)
        wait_until(lambda: first.members() == second.members() == 2, "the nodes see each other")
        assert "lb-1" in run(client, "members", *flags(second, scheme))
        run(client, "push", str(folder / "node.toml"), *flags(second, scheme))
        wait_until(lambda: redis(first, "set", "cart", value) == "OK\n", "the value is stored")
        wait_until(lambda: value in redis(second, "get", "cart"), "the other node has the value")
        if has_tls:
            scrape([first, second], client.host, scheme, tmp_path)
    secrets |= {"value": value, "key": "PRIVATE KEY"}
    found = {name for name, text in secrets.items() if text.encode() in at_first + at_second}
    print(f"{len(at_first + at_second)} bytes captured, with {found or 'no secret'}")
    assert found == (set() if has_tls else {"token", "redis-password", "value"})
    assert b"/v1/invitation" in of_join
    assert not any(text.encode() in of_join for text in secrets.values())
    assert f"={scheme}://{second.host.address}:" in (second.folder / "environment").read_text()


def test_pushes_switch_a_running_cluster_to_tls_and_then_to_client_certificates(machines, tmp_path):
    first, second, client = machines
    second.set_up("join", first.set_up(*INIT).split()[-1])
    wait_until(lambda: first.members() == second.members() == 2, "the nodes see each other")
    config, token = first.folder / "node.toml", (first.folder / "token").read_text().strip()
    text = config.read_text() + STATUS_PAGE

    def push(options: str = "", *certificate: str) -> None:
        config.write_text(f'{text}[admin.tls]\nissuer_file = "issuer.pem"\n{options}\n')
        run(
            first,
            "push",
            str(config),
            *flags(first, "https" if certificate else "http"),
            *certificate,
        )

    run(first, "make-ca", "--folder", str(first.folder))
    assert "does not use TLS" in refusal(client, *flags(first))
    push("allow_plain = true")
    run(second, "make-ca", "--folder", str(second.folder))
    assert (second.folder / "ca.pem").read_bytes() == (first.folder / "ca.pem").read_bytes()
    for scheme in ("http", "https"):
        run(client, "members", *flags(second, scheme))
    push()
    with captured(client.host) as packets:
        assert "requires TLS" in refusal(client, *flags(second, "http"))
    assert token.encode() not in packets
    assert "--admin-ca" in refusal(client, *flags(second)[:2])

    people = Authority(first.folder, "people")
    ann, late = people.sign("ann"), people.sign("late", begins=-2 * DAY, ends=-DAY)
    as_ann = (*flags(second), f"--admin-cert={ann.cert}", f"--admin-key={ann.key}")
    (first.folder / "people.crl").write_bytes(people.revoking())
    demands = 'client_ca = "people.pem"\nclient_crl = "people.crl"'
    push(demands)
    assert "certificate required" in refusal(client, *flags(second))
    for bad in (late, Authority(tmp_path).sign("stranger")):
        shown = (f"--admin-cert={bad.cert}", f"--admin-key={bad.key}")
        assert "refused the TLS handshake" in refusal(client, *flags(second), *shown)
    run(client, "members", *as_ann)
    for port, path in ((7900, "/healthz"), (8404, "/v1/status")):
        with closing(HTTPConnection(second.host.address, port)) as plain:
            assert get(client.host, plain, path, token)[0] == 200

    context = ssl.create_default_context(cafile=first.folder / "ca.pem")
    context.verify_flags |= ssl.VERIFY_X509_STRICT
    context.load_cert_chain(ann.cert, ann.key)
    with closing(HTTPSConnection(second.host.address, 7900, context=context)) as kept:
        assert b"</html>" in get(client.host, kept, "/")[1]
        assert get(client.host, kept, "/v1/members")[0] == 401
        (first.folder / "people.crl").write_bytes(people.revoking(ann))
        bob = people.sign("bob")
        as_bob = (f"--admin-cert={bob.cert}", f"--admin-key={bob.key}")
        pushing = threading.Thread(target=push, args=(demands, *as_bob))
        pushing.start()  # Meanwhile the requests keep the connection open.
        wait_until(lambda: get(client.host, kept, "/v1/members", token)[0] == 403, "she is refused")
        pushing.join()
    assert "revoked" in refusal(client, *as_ann)


def test_a_witness_has_tls_with_a_certificate_from_a_file(machines):
    first, witness, client = machines
    witness.set_up("join", "--witness", first.set_up(*INIT, "--tls").split()[-1])
    assert not (witness.folder / "issuer.pem").exists()
    own, config = Authority(witness.folder, "ca").sign("localhost"), witness.folder / "node.toml"
    config.write_text(f'{config.read_text()}[admin.tls]\ncert = "{own.cert}"\nkey = "{own.key}"\n')
    run(witness, "reload", "--admin=http://localhost:7900")
    secure = ("--admin=localhost:7900", f"--admin-ca={witness.folder / 'ca.pem'}")
    own.key.write_text("half a file")
    assert "admin.tls.key" in witness.meshlb("reload", *secure).stderr
    assert "lb-2" in run(witness, "members", *secure)
    assert "mismatch" in witness.meshlb("members", "--admin=127.0.0.1:7900", secure[1]).stderr

    def status() -> str:
        return client.meshlb("status", *flags(first)).stdout

    wait_until(
        lambda: "localhost.pem" in status(), "the cluster warns that it expires in nine days"
    )
    assert "issuer.pem" not in status()
