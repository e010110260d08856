"""The Debian package on machines of its own: what `apt` does to a node and to its clients."""

import asyncio
import json
import os
import re
import socket
import ssl
import subprocess
import time
from base64 import b64decode
from pathlib import Path

import pytest
from redis import Redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from meshlb.admin.commands.invitations import TOKEN_LIFETIME_S, invite
from meshlb.version import version_at
from tests.fakes.certificates import Authority
from tests.peers.harness import backends
from tests.peers.harness.child import REPOSITORY, wait_until
from tests.peers.harness.http import Connection, fetch
from tests.peers.harness.lasting import STAYING, LastingSite, clients_of
from tests.peers.harness.live import HANDSHAKE, eventually, live, more
from tests.peers.harness.machine import Machine
from tests.peers.harness.mesh import Node
from tests.peers.harness.network import Network
from tests.peers.harness.package import (
    built_package,
    later_version,
    package_of_0_10_0,
    shipped_package,
)

FLOATING = "10.77.0.101"
COME_BACK = 1012
README = REPOSITORY / "README.md"

AES_128_POLICY = """
config_diagnostics = 1
openssl_conf = init
[init]
providers = providers
engines = engines
ssl_conf = ssl
[engines]
loader_attic = engine
[engine]
init = 1
[providers]
default = active
legacy = active
[active]
activate = 1
[ssl]
system_default = policy
[policy]
Ciphersuites = TLS_AES_128_GCM_SHA256
"""
FIPS_POLICY = """
config_diagnostics = 1
openssl_conf = init
[init]
providers = providers
alg_section = algorithms
[providers]
fips = active
base = active
[active]
activate = 1
[algorithms]
default_properties = fips=yes
"""
FIPS_KERNEL = """
mount -t tmpfs tmpfs /proc/sys
mkdir /proc/sys/crypto
echo 1 > /proc/sys/crypto/fips_enabled
exec "$@"
"""
VERIFYING_CLIENT = """
import socket, ssl
plain = socket.create_connection(("127.0.0.1", 80))
ssl.create_default_context().wrap_socket(plain, server_hostname="localhost")
"""


@pytest.fixture
def network():
    with Network() as made:
        yield made


@pytest.fixture(autouse=True)
def _packages(tmp_path: Path):
    """They are large."""
    yield
    for package in tmp_path.rglob("*.deb"):
        package.unlink()


@pytest.fixture
def machine(network: Network, tmp_path: Path) -> Machine:
    """It has the package, and a node before two backends that send back what they get."""
    made = Machine("lb-1", network.host(), tmp_path / "lb-1")
    made.boot()
    install(made, built_package())
    origins = [
        backends.python_backend("mirror", name, tmp_path, "--host", made.host.address)
        for name in ("s1", "s2")
    ]
    for origin in origins:
        origin.place = made.host
    backends.start(origins)
    made.says("meshlb", "init", *[f"--backend={made.host.address}:{each.port}" for each in origins])
    configure(made, ('{ by = "cookie" }', '{ by = "header", name = "X-Session" }'))
    made.says("systemctl", "reload", "meshlb")
    return made


def breaks(program: Path) -> None:
    (program / "node/__init__.py").write_text("import of_no_package\n")


def test_200_websockets_and_all_requests_outlast_what_apt_and_dpkg_do_to_the_program(
    network: Network, machine: Machine, tmp_path: Path
) -> None:
    package = built_package()
    broken = later_version(package, tmp_path, "1.0", breaks)
    good, last = (later_version(package, tmp_path, version) for version in ("1.1", "1.2"))
    first = main_process(machine)

    async def scenario() -> None:
        async with live((machine.host.address, 80), newcomers=True, sockets=200) as going:
            await more(going, ["s1", "s2"])
            failed = await asyncio.to_thread(apt_install, machine, broken)
            assert failed.returncode != 0
            assert "No module named 'of_no_package'" in failed.stdout
            assert "keeps serving" in failed.stdout
            assert main_process(machine) == first
            await more(going, ["s1", "s2"])

            await asyncio.to_thread(install, machine, good)
            await eventually(lambda: main_process(machine) != first, "systemd knows the new one")
            await more(going, ["s1", "s2"])

            # Somebody has ended apt between its steps.
            second = main_process(machine)
            machine.put(last, "/srv/last.deb")
            await asyncio.to_thread(machine.says, "dpkg", "--unpack", "/srv/last.deb")
            await asyncio.to_thread(machine.says, "dpkg", "--configure", "--pending")
            await eventually(lambda: main_process(machine) != second, "systemd knows the last one")
            await more(going, ["s1", "s2"])

    with network.host().entered():
        asyncio.run(scenario())
    assert version_at("1.2") in machine.meshlb("status")
    # Four were installed. The previous one stays if its process had not ended yet.
    assert len(machine.says("ls", "/usr/lib/meshlb/releases").split()) <= 2

    third = main_process(machine)
    machine.says("systemctl", "kill", "--kill-whom=main", "--signal=KILL", "meshlb")
    wait_until(lambda: main_process(machine) not in (0, third), "systemd starts it again")


@pytest.mark.parametrize("workers", [0, 2])
def test_encrypted_connections_outlast_apt_and_end_with_the_unit(
    machine: Machine, tmp_path: Path, workers: int
) -> None:
    versions = [later_version(built_package(), tmp_path, each) for each in ("1.1", "1.2")]
    with machine.host.entered():
        site, node = LastingSite(tmp_path / "site"), Node("lb-1", tmp_path)
        tables = site.tables(node)
        for file in site.files.cert, site.files.key:
            machine.put(file, f"/etc/meshlb/{file.name}")
            machine.says("chmod", "0640", f"/etc/meshlb/{file.name}")
            tables = tables.replace(str(file), file.name)
        config = machine.says("cat", "/etc/meshlb/node.toml")
        own = re.sub(r"(?m)^workers = .*\n", "", config[: config.index("[[listener]]")])
        configure(machine, (config, own + tables), ("[node]", f"[node]\nworkers = {workers}"))
        machine.says("systemctl", "restart", "meshlb")
        with clients_of(site, [(kind, node.port) for kind in STAYING]) as clients:
            for version in versions:
                before = main_process(machine)
                install(machine, version)
                wait_until(lambda old=before: main_process(machine) != old, "systemd knows it")
                assert clients.faults() == {}
            assert "earlier process" in machine.meshlb("status")
            machine.says("systemctl", "stop", "meshlb")
            assert not machine.tries("pgrep", "--uid=meshlb")
    assert machine.says("systemctl", "is-failed", "meshlb", status=1).strip() == "inactive"
    log = machine.output()
    ended = re.findall(r'"earlier process exiting", "pid": (\d+)', log)
    assert ended
    assert [pid for pid in ended if f"Killing process {pid} " in log] == []


@pytest.mark.parametrize("state", ["running", "stopped", "later"])
def test_a_file_of_0_10_0_that_lacks_a_line_stops_the_upgrade_before_anything_is_replaced(
    network: Network, tmp_path: Path, state: str
) -> None:
    released = package_of_0_10_0()
    machine = Machine("lb-1", network.host(), tmp_path / "lb-1")
    machine.boot()
    install(machine, released)
    machine.says("meshlb", "init", "--backend=127.0.0.1:9")
    listener = "[[listener]]\nproxy_protocol = true"
    configure(machine, ("[[listener]]", listener), ("[node]", '[node]\nkernel_relay = "off"'))

    def version_after_a_boot() -> str:
        machine.says("sh", "-ec", "systemctl stop meshlb; rm -rf /run/meshlb*")
        machine.says("systemctl", "start", "meshlb")
        return json.loads(machine.meshlb("status --json"))["version"]

    def upgrade() -> subprocess.CompletedProcess[str]:
        if state == "stopped":
            machine.says("systemctl", "stop", "meshlb")
        variable = f"MESHLB_UPGRADE={state}"
        return machine.execute("env", variable, "apt-get", "install", "--yes", "/srv/new.deb")

    assert version_after_a_boot() == "0.10.0"
    machine.put(built_package(), "/srv/new.deb")
    refused = upgrade()
    assert refused.returncode != 0
    assert re.search(r"node.toml: line \d+: .*`proxy_protocol_from = ", refused.stdout), refused
    assert re.search(r"node.toml: line \d+: .*kernel_relay", refused.stdout), refused
    assert "install ok installed" in machine.says("dpkg", "--status", "meshlb")
    assert version_after_a_boot() == "0.10.0"

    configure(machine, ('kernel_relay = "off"', ""))
    configure(machine, (listener, f'{listener}\n#0.11: proxy_protocol_from = ["10.0.0.0/8"]'))
    assert version_after_a_boot() == "0.10.0"
    if state == "stopped":  # The machine may also boot before dpkg has configured the package.
        machine.says("dpkg", "--unpack", "/srv/new.deb")
        machine.says("test", "-f", "/usr/lib/meshlb/current/ssl/openssl.cnf")
        assert version_after_a_boot() != "0.10.0"
    done = upgrade()
    assert done.returncode == 0, done
    assert version_after_a_boot() != "0.10.0"


@pytest.mark.parametrize("workers", [0, 2])
def test_clients_outlast_the_upgrade_from_the_package_of_0_10_0_and_the_way_back(
    network: Network, tmp_path: Path, workers: int
) -> None:
    released, new = package_of_0_10_0(), built_package()
    machine = Machine("lb-1", network.host(), tmp_path / "lb-1")
    machine.boot()
    address = machine.host.address
    origin = backends.python_backend("mirror", "s1", tmp_path, "--host", address)
    origin.place = machine.host
    backends.start([origin])
    install(machine, released)
    machine.says("meshlb", "init", f"--backend={address}:{origin.port}")
    config = machine.says("cat", "/etc/meshlb/node.toml")
    changed = re.sub(r"(?m)^workers = .*\n", "", config) + '\n[redis]\nbind = "127.0.0.1:6379"\n'
    configure(machine, (config, changed), ("[node]", f"[node]\nworkers = {workers}"))
    machine.says("systemctl", "restart", "meshlb")
    wait_until(lambda: ":6379 " in machine.says("ss", "-ltn"), "the Redis port is open")
    with machine.host.entered():
        redis = Redis(retry=Retry(NoBackoff(), 0), single_connection_client=True)
        redis.client_setname("first")  # A new connection would have no name.

    def interpreter() -> str:
        return machine.says("readlink", f"/proc/{main_process(machine)}/exe")

    def switch_to(package: Path, mode: str) -> None:
        before = main_process(machine)
        machine.put(package, "/srv/next.deb")
        apt = "apt-get", "install", "--yes", "--allow-downgrades", "/srv/next.deb"
        machine.says("env", f"MESHLB_UPGRADE={mode}", *apt)
        if mode == "later":
            assert main_process(machine) == before
            # This process runs its first script, in a new child of its own Python.
            assert redis.eval("return 6 * 7", 0) == 42
            machine.meshlb("upgrade --all")
        wait_until(lambda: main_process(machine) != before, "systemd knows the new process")
        assert redis.client_getname() == "first"
        assert ("/usr/lib/meshlb/" if package == new else "/usr/bin/python3") in interpreter()

    async def scenario() -> None:
        async with live((address, 80), newcomers=True, sockets=20) as going:
            for mode in ("now", "later"):
                await asyncio.to_thread(switch_to, new, mode)
                await more(going, ["s1"])
                await asyncio.to_thread(machine.meshlb, "upgrade --check-for 0.10.0")
                await asyncio.to_thread(switch_to, released, mode)
                await more(going, ["s1"])

    with redis, network.host().entered():
        asyncio.run(scenario())
    assert json.loads(machine.meshlb("status --json"))["version"] == "0.10.0"
    machine.says("apt-get", "remove", "--yes", "meshlb")
    assert not machine.tries("test", "-e", "/usr/lib/meshlb")


def test_the_node_follows_debians_cas_and_policy_and_runs_in_fips_mode(
    machine: Machine, tmp_path: Path
) -> None:
    authority = Authority(tmp_path)
    files = authority.sign("localhost")
    for file, name in (files.cert, "site.pem"), (files.key, "site.key"):
        machine.put(file, f"/etc/meshlb/{name}")
    tls = 'tls = { cert = "site.pem", key = "site.key" }'
    configure(machine, ('"0.0.0.0:80"', f'"0.0.0.0:80"\n{tls}'), ("[node]", "[node]\nworkers = 1"))

    def cipher_with(policy: str) -> str:
        machine.says("tee", "/usr/lib/ssl/openssl.cnf", text=policy)
        machine.says("systemctl", "restart", "meshlb")
        context = ssl.create_default_context(cafile=authority.ca)
        with (
            machine.host.entered(),
            socket.create_connection(("127.0.0.1", 80)) as plain,
            context.wrap_socket(plain, server_hostname="localhost") as client,
        ):
            return client.cipher()[0]

    assert cipher_with(AES_128_POLICY) == "TLS_AES_128_GCM_SHA256"
    assert "FIPS" not in machine.output() + machine.execute("meshlb", "doctor").stdout

    # The CA is only in the folder of single certificates, which SSL_CERT_FILE does not cover.
    connect = "/usr/lib/meshlb/current/bin/python3", "-c", VERIFYING_CLIENT
    assert "CERTIFICATE_VERIFY_FAILED" in machine.execute(*connect).stderr
    machine.put(authority.ca, "/etc/ssl/certs/ours.pem")
    machine.says("openssl", "rehash", "/etc/ssl/certs")
    machine.says(*connect)

    check = "meshlb", "check", "/etc/meshlb/node.toml"
    in_fips_kernel = "unshare", "--mount", "sh", "-ec", FIPS_KERNEL, "sh"
    assert "this machine is in FIPS mode" in machine.execute(*in_fips_kernel, *check).stderr

    assert cipher_with(FIPS_POLICY).startswith("TLS_")
    done = machine.execute(*check)
    assert done.returncode == 0
    for text in done.stderr, machine.execute("meshlb", "doctor").stdout, machine.output():
        assert "not FIPS compliant" in text
    machine.meshlb("upgrade")


def test_the_unit_has_all_rights_that_a_node_needs(network: Network, machine: Machine) -> None:
    configure(machine, ("[cluster]", f'[cluster]\naddresses = ["{FLOATING}"]'))
    machine.says("systemctl", "restart", "meshlb")
    wait_until(lambda: FLOATING in machine.says("ip", "address"), "it has the floating address")
    with network.host().entered():
        assert asyncio.run(fetch((FLOATING, 80))).status == 200
    machine.says("systemctl", "stop", "meshlb")
    assert FLOATING not in machine.says("ip", "address")
    assert machine.says("systemctl", "is-failed", "meshlb", status=1).strip() == "inactive"


def test_a_frozen_node_is_restarted_also_after_an_upgrade(
    network: Network, machine: Machine
) -> None:
    timeout = "systemctl", "show", "--property=WatchdogUSec", "meshlb"
    assert "=40s" in machine.says(*timeout)

    first = main_process(machine)
    machine.meshlb("upgrade")
    wait_until(lambda: main_process(machine) != first, "systemd knows the new process")
    wait_until(lambda: not machine.path(f"/proc/{first}").exists(), "the old process has gone")
    frozen, fed_at = main_process(machine), set()

    def is_fed() -> bool:
        fed_at.add(machine.says("systemctl", "show", "-pWatchdogTimestampMonotonic", "meshlb"))
        return len(fed_at) > 2

    wait_until(is_fed, "the new process feeds the watchdog")
    assert main_process(machine) == frozen
    machine.says("systemctl", "kill", "--signal=STOP", "meshlb")
    wait_until(lambda: main_process(machine) not in (0, frozen), "systemd starts it again")
    wait_until(lambda: machine.tries("systemctl", "is-active", "meshlb"), "it is ready")
    with network.host().entered():
        assert asyncio.run(fetch((machine.host.address, 80))).status == 200
    log = machine.output()
    assert "(most recent call first)" in log, "the journal has a stack"
    assert "code=killed, status=14/ALRM" in log, "no core was dumped"


def test_what_is_installed_again_is_as_its_operator_left_it(
    network: Network, machine: Machine
) -> None:
    configure(machine, ("[node]", "# by hand\n[node]"))
    machine.says("systemctl", "disable", "--now", "meshlb")
    install(machine, later_version(built_package(), machine.folder, "1.0"))
    assert machine.says("systemctl", "is-active", "meshlb", status=3).strip() == "inactive"
    assert machine.says("systemctl", "is-enabled", "meshlb", status=1).strip() == "disabled"

    # A node that waits for its address gets the next program as well.
    configure(machine, ('"0.0.0.0:80"', '"10.77.0.99:80"'))
    machine.says("systemctl", "enable", "--now", "--no-block", "meshlb")
    wait_until(lambda: "10.77.0.99" in machine.output(), "it waits")
    wait_until(lambda: machine.tries("systemctl", "is-active", "meshlb"), "it runs all the same")
    waiting = main_process(machine)
    install(machine, later_version(built_package(), machine.folder, "1.1"))
    wait_until(lambda: main_process(machine) not in (0, waiting), "the next program waits")
    machine.host.ip("address add 10.77.0.99/24 dev eth0")
    wait_until(lambda: machine.tries("systemctl", "is-active", "meshlb"), "it serves")
    configure(machine, ('"10.77.0.99:80"', '"0.0.0.0:80"'))
    machine.says("systemctl", "restart", "meshlb")
    wait_until(lambda: machine.tries("meshlb", "upgrade"), "systemd has not started this process")

    async def remove() -> bytes:
        """What a WebSocket gets when the package is removed, until its connection ends."""
        async with await Connection.open((machine.host.address, 80)) as client:
            assert (await client.request(fields=HANDSHAKE)).status == 101
            await asyncio.to_thread(machine.says, "apt-get", "remove", "--yes", "meshlb")
            return await client.reader.read()

    with network.host().entered():
        assert asyncio.run(remove()) == b"\x88\x02" + COME_BACK.to_bytes(2)
    assert not machine.tries("pgrep", "meshlb")
    assert not machine.tries("test", "-e", "/usr/lib/meshlb")
    install(machine, shipped_package())
    assert "# by hand" in machine.says("cat", "/etc/meshlb/node.toml")
    assert machine.says("systemctl", "is-active", "meshlb").strip() == "active"

    machine.says("apt-get", "purge", "--yes", "meshlb")
    left = machine.says(
        "sh",
        "-c",
        "ls -d /etc/meshlb /var/*/meshlb /etc/systemd/system/*/meshlb*; id meshlb",
        status=1,
    )
    assert not left


def test_the_commands_of_the_readme_make_three_empty_machines_a_cluster(
    network: Network, tmp_path: Path
) -> None:
    (block,) = re.findall(r"Four commands .*?```sh\n(.*?)```", README.read_text(), re.DOTALL)
    block = block.replace("\\\n", "").replace("10.0.0.", "10.77.0.")
    floating = re.findall(r"--floating (\S+)", block)
    commands = [line.partition("  #")[0] for line in block.splitlines()]
    assert len(commands) == 4
    first, *others = [
        Machine(f"lb-{each}", network.host(), tmp_path / f"lb-{each}") for each in (1, 2, 3)
    ]
    token = ""
    for machine, typed in (
        (first, commands[:2]),
        *zip(others, ([each] for each in commands[2:]), strict=True),
    ):
        machine.boot()
        machine.put(built_package(), "/srv/meshlb_1_amd64.deb")
        for command in typed:
            line = command.replace("apt install", "apt install --yes").replace("TOKEN", token)
            printed = machine.says("sh", "-c", f"cd /srv && {line}")
            assert "upgraded: process" not in printed, "a node that has just joined is left alone"
            token = "".join(re.findall(r"echo (\S+) \| meshlb join", printed)) or token
        for address in floating:
            wait_until(lambda at=address: first.tries("curl", "-m1", at), "the address answers")
    assert len(token) > 50
    machines = (first, *others)
    wait_until(
        lambda: all(any(it in each.says("ip", "address") for it in floating) for each in machines),
        "each node has a floating address",
    )
    for machine in machines:
        wait_until(lambda at=machine: "3 alive" in at.meshlb("status"), "it sees the others")
        with network.host().entered():
            # Nobody is at the backends' addresses.
            assert asyncio.run(fetch((machine.host.address, 80))).status in (502, 503)

    serve_https_by_the_manual(first)
    for machine in machines:
        with network.host().entered():
            shown = ssl.get_server_certificate((machine.host.address, 443))
        assert shown.strip() == first.says("cat", "/etc/meshlb/site.pem").strip()
        about = machine.says("stat", "--format=%G %a", "/etc/meshlb/site.key")
        assert about == "meshlb 640\n"

    check_refused_tokens(first, others[-1], token)


def check_refused_tokens(first: Machine, last: Machine, token: str) -> None:
    assert "this machine has a node" in refusal(last, token)
    last.says("systemctl", "stop", "meshlb")
    last.says("rm", "-r", "/etc/meshlb")
    assert "part of it is missing" in refusal(last, token[:-9])
    secret = b64decode(first.says("cat", "/etc/meshlb/secret"))
    door = f"http://{first.host.address}:7900"
    old = invite("meshlb", secret, [door], time.time() - TOKEN_LIFETIME_S - 1)
    assert "the token has expired" in refusal(last, str(old))
    foreign = invite("shop", os.urandom(32), [door], time.time())
    assert "secrets differ from those that this token" in refusal(last, str(foreign))
    nobody = invite("meshlb", secret, [f"http://{first.host.address}:7999"], time.time())
    assert "cannot be reached" in refusal(last, str(nobody))
    again = "apt-get install --yes --reinstall /srv/meshlb_1_amd64.deb"
    assert "has no node yet" in last.says("sh", "-c", f"MESHLB_JOIN={old} {again}")


def serve_https_by_the_manual(machine: Machine) -> None:
    """Say and write what it has for a cluster that serves plain HTTP."""
    manual = (REPOSITORY / "docs/first-cluster.md").read_text().partition("## Serve HTTPS")[2]
    blocks = re.findall(r"```console\n(.*?)```", manual.partition("\n## ")[0], re.DOTALL)
    make, go_by = (
        "\n".join(re.findall(r"(?m)^lb-1# (.*)", each.replace("\\\n", ""))) for each in blocks
    )
    (listeners,) = re.findall(r"```toml\n(.*?)```", manual, re.DOTALL)
    machine.says("sh", "-ec", make)
    config = machine.says("cat", "/etc/meshlb/node.toml")
    present = re.search(r"\[\[listener\]\].*?(?=\n\[pool)", config, re.DOTALL)
    assert present is not None
    configure(machine, (present[0], listeners))
    machine.says("sh", "-ec", f"cd /etc/meshlb; {go_by}")


def refusal(machine: Machine, token: str) -> str:
    """Why a machine does not join."""
    done = machine.execute("meshlb", "join", token)
    assert done.returncode == 1, done.stdout
    return done.stderr


def configure(machine: Machine, *changes: tuple[str, str]) -> None:
    """Replace text in the file of its node."""
    config = machine.says("cat", "/etc/meshlb/node.toml")
    for before, after in changes:
        assert before in config
        config = config.replace(before, after, 1)
    machine.says("tee", "/etc/meshlb/node.toml", text=config)


def install(machine: Machine, package: Path) -> None:
    done = apt_install(machine, package)
    assert done.returncode == 0, done.stdout + done.stderr


def apt_install(machine: Machine, package: Path):
    machine.put(package, f"/srv/{package.name}")
    return machine.execute("apt-get", "install", "--yes", f"/srv/{package.name}")


def main_process(machine: Machine) -> int:
    """The process that systemd takes for the node."""
    return int(machine.says("systemctl", "show", "--property=MainPID", "--value", "meshlb"))


def test_the_first_week_of_a_machine(network: Network, tmp_path: Path) -> None:
    machine = Machine("lb-1", network.host(), tmp_path / "lb-1")
    machine.boot()
    machine.says("sh", "-c", "mkdir -p /var/lib/meshlb /srv/log; ln -s /srv/log /var/log/meshlb")
    machine.says("mount", "-t", "tmpfs", "tmpfs", "/var/lib/meshlb")  # As a disk of its own.
    package = built_package()
    machine.put(package, f"/srv/{package.name}")
    told = machine.says("apt-get", "install", "--yes", f"/srv/{package.name}")
    assert "meshlb init --backend HOST:PORT" in told
    for command in ("status", "doctor"):
        done = machine.execute("meshlb", command)
        assert done.returncode
        assert "this machine has no node yet: `meshlb init" in done.stderr

    # Another web server has the port; then the command is said again.
    web = "python3 -c \"import socket, time; s = socket.create_server(('', 80)); time.sleep(600)\""
    machine.says("systemd-run", "--unit=web", "sh", "-c", web)
    wait_until(lambda: ":80 " in machine.says("ss", "-ltn"), "the other server listens")
    init = ("meshlb", "init", "--backend", f"{machine.host.address}:9001")
    refused = machine.execute(*init)
    assert refused.returncode == 1
    assert "cannot listen on 0.0.0.0:80: the address is in use" in refused.stderr
    assert not machine.says("ls", "-A", "/etc/meshlb")
    machine.says("systemctl", "stop", "web")
    machine.says(*init)
    machine.says("meshlb", "status")
    machine.says("meshlb", "events", "--since=2020-01-01 09:00 Asia/Tokyo")  # It finds time zones.

    # Its access log is rotated while it is written.
    log = "/var/log/meshlb/access.log"
    configure(machine, ('pool = "app"', f'pool = "app"\naccess_log = "{log}"'))
    machine.says("systemctl", "reload", "meshlb")
    for _ in range(2):
        with network.host().entered():
            asyncio.run(fetch((machine.host.address, 80)))
        wait_until(lambda: machine.tries("test", "-s", log), "the request is in the log")
        if machine.tries("which", "logrotate"):
            machine.says("logrotate", "--force", "/etc/logrotate.d/meshlb")
            assert machine.tries("test", "-s", f"{log}.1")

    machine.says("apt-get", "purge", "--yes", "meshlb")
    assert not machine.says("ls", "-A", "/var/lib/meshlb")
    assert not machine.tries("sh", "-c", "test -e /etc/meshlb || test -L /var/log/meshlb")
    assert machine.says("dpkg", "--audit") == ""
