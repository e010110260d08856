"""TLS at the admin API, as its clients and an observer of the network see it."""

import json
import os
import re
import shutil
import socket
import ssl
import subprocess
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.client import HTTPConnection, HTTPSConnection
from pathlib import Path

import pytest
import yaml

from tests.fakes.certificates import DAY, Authority
from tests.peers.harness.backends import require
from tests.peers.harness.child import PATIENCE_S, PYTHON, REPOSITORY, wait_until
from tests.peers.harness.empty_machines import (
    INIT,
    STATUS_PAGE,
    EmptyMachine,
    flags,
    get,
    run,
    token_in,
)
from tests.peers.harness.network import Host
from tests.peers.harness.prometheus import wait_for_scrapes
from tests.peers.harness.recipes import put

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


def scrape_by_the_manual(nodes: list[EmptyMachine], host: Host, folder: Path) -> None:
    """Take the manual's steps for Prometheus, and run it until it has the metrics of all nodes."""
    page = REPOSITORY / "docs/monitoring/README.md"
    first, config = nodes[0], nodes[0].folder / "node.toml"
    run(first, "keygen", "--output", str(first.folder / "prometheus.token"))
    (tokens,) = re.findall(r"Add `(tokens = .*?)` below", page.read_text())
    config.write_text(put(config.read_text(), {"[admin]\n": f"[admin]\n{tokens}\n"}))
    run(first, "push", str(config), *flags(first))
    shutil.copy(page.with_name("alerts.yml"), folder / "meshlb-alerts.yml")
    (recipe,) = re.findall(r"(?s)```yaml\n(# prometheus.yml.*?)```", page.read_text())
    targets = json.dumps([f"{each.host.address}:7900" for each in nodes])
    places = {
        "/etc/prometheus/meshlb-ca.pem": first.folder / "ca.pem",
        "/etc/prometheus/meshlb.token": first.folder / "prometheus.token",
        '["10.0.0.1:7900", "10.0.0.2:7900", "10.0.0.3:7900"]': targets,
    }
    urls = wait_for_scrapes(yaml.safe_load(put(recipe, places)), len(nodes), host, folder)
    assert urls == {f"https://{each.host.address}:7900/metrics" for each in nodes}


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

    set_up = first.set_up if has_tls else first.set_up_as_0_10_0
    with captured(first.host) as at_first, captured(second.host) as at_second:
        invitation = token_in(set_up(*INIT, "--redis", *["--tls"] * has_tls))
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
            scrape_by_the_manual([first, second], client.host, tmp_path)
    secrets |= {"value": value, "key": "PRIVATE KEY"}
    found = {name for name, text in secrets.items() if text.encode() in at_first + at_second}
    print(f"{len(at_first + at_second)} bytes captured, with {found or 'no secret'}")
    assert found == (set() if has_tls else {"token", "redis-password", "value"})
    assert b"/v1/invitation" in of_join
    assert not any(text.encode() in of_join for text in secrets.values())
    assert f"={scheme}://{second.host.address}:" in (second.folder / "environment").read_text()


def test_init_encrypts_the_admin_api_and_leaves_probes_and_the_redis_port_plain(machines, tmp_path):
    require("redis-cli")
    require("curl")
    first, second, client = machines
    printed = first.set_up(*INIT, "--redis")
    join_by_the_printed_line(second, printed, tmp_path)
    wait_until(lambda: first.members() == second.members() == 2, "the nodes see each other")
    token, password = (
        (first.folder / name).read_text().strip() for name in ("token", "redis-password")
    )

    def output_of(*argv: str) -> str:
        with client.host.entered():
            return subprocess.run(argv, capture_output=True, text=True, timeout=PATIENCE_S).stdout

    def status_of(url: str, *options: str) -> str:
        return output_of("curl", "--noproxy", "*", "-so/dev/null", "-w%{http_code}", url, *options)

    credentials = ("--oauth2-bearer", token, "--cacert", str(first.folder / "ca.pem"))
    for address in (first.host.address, second.host.address):
        assert status_of(f"http://{address}:7900/v1/keys", *credentials) == "403"
        assert status_of(f"https://{address}:7900/v1/keys", *credentials) == "200"
        for probe in (f"http://{address}:7900/healthz", f"http://{address}:7900/readyz"):
            wait_until(lambda probe=probe: status_of(probe) == "200", f"{probe} answers")
        ping = ("redis-cli", "-h", address, "-a", password, "ping")
        wait_until(lambda ping=ping: output_of(*ping) == "PONG\n", "Redis needs no TLS")
    scrape_by_the_manual([first, second], client.host, tmp_path)


def join_by_the_printed_line(machine: EmptyMachine, printed: str, folder: Path) -> None:
    """Let a shell run the command that `init` has printed, with no `echo` in its PATH."""
    (line,) = re.findall(r"(?m)^ +(.*meshlb join.*)$", printed)
    (folder / "bin").mkdir()
    program = folder / "bin/meshlb"
    program.write_text(f'#!/bin/sh\necho "$@" >{folder}/arguments\nexec {PYTHON} -m meshlb "$@"\n')
    program.chmod(0o755)
    line += f" --folder {machine.folder} --address {machine.host.address}"
    env = os.environ | {"PATH": str(program.parent)}
    with machine.host.entered():
        subprocess.run(["/bin/sh"], input=line.encode(), env=env, cwd=REPOSITORY, check=True)
    assert token_in(printed) not in (folder / "arguments").read_text()
    machine.name_node()
    machine.node.start()


def test_pushes_switch_a_running_cluster_to_tls_and_then_to_client_certificates(machines, tmp_path):
    first, second, client = machines
    second.set_up("join", token_in(first.set_up_as_0_10_0(*INIT)))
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
    witness.set_up("join", "--witness", token_in(first.set_up(*INIT)))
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
