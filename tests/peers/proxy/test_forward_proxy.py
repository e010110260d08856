"""Clients that people use, through forward proxies to a destination with four addresses."""

import hashlib
import http.client
import json
import os
import signal
import socket
import subprocess
import sys
import threading
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import bcrypt
import pytest
import requests
from websockets.sync.client import connect
from websockets.sync.server import Server, ServerConnection, serve

from tests.descriptors import readable
from tests.peers.harness import socketio
from tests.peers.harness.backends import require, tool
from tests.peers.harness.child import PATIENCE_S, Child, wait_until
from tests.peers.harness.named_network import AddressServer, NamedNetwork, named_network
from tests.peers.harness.socketio import FOLDER

NODE = """
node = {{ name = "lb-{number}", workers = {workers} }}
admin = {{ bind = "{address}:7900" }}
cluster = {{ name = "t", bind = "{address}:7946", join = {join}, secrets = ["{secret}"] }}
[[listener]]
name = "proxy"
bind = "{address}:3128"
protocol = "forward"
allow = ["*.test:8000", "*.test:8002", "127.0.0.16/28:*"]
access_log = "{number}.jsonl"
[[listener]]
name = "users"
bind = "{address}:3129"
protocol = "forward"
allow = ["*.test:8000", "*.test:8002", "127.0.0.16/28:*"]
users_file = "users"
"""

APT = "/usr/lib/apt/apt-helper"

MACHINES = [f"127.0.0.{number}" for number in range(21, 25)]

PAGE, CHAT = "http://control.test:8000/", "ws://control.test:8002/"


class Chat:
    """A WebSocket server that says its address."""

    def __init__(self, network: NamedNetwork, ip: str) -> None:
        with network.entered():
            self.server: Server = serve(self._greet, sock=socket.create_server((ip, 8002)))
        threading.Thread(target=self.server.serve_forever, daemon=True).start()

    def _greet(self, connection: ServerConnection) -> None:
        connection.send(connection.local_address[0])
        for _ in connection:
            pass


@pytest.fixture
def network(tmp_path: Path) -> Iterator[NamedNetwork]:
    require("curl")
    socketio.install()
    hashed = bcrypt.hashpw(b"open sesame", bcrypt.gensalt(4)).decode()
    (tmp_path / "users").write_text(f"ali:{hashed}\n")
    with named_network(tmp_path) as network:
        network.places = MACHINES.copy()
        chats = [Chat(network, ip) for ip in MACHINES]
        yield network
        for chat in chats:
            chat.server.shutdown()


def run(network: NamedNetwork, *argv: str) -> list[str]:
    """What a program says in the network, by lines."""
    bare = {name: value for name, value in os.environ.items() if "proxy" not in name.lower()}
    with network.entered():
        done = subprocess.run(
            argv, capture_output=True, text=True, timeout=PATIENCE_S, env=bare, check=False
        )
    assert done.returncode == 0, done.stderr
    return done.stdout.split()


def curl(network: NamedNetwork, proxy: str, *options: str, url: str = PAGE) -> str:
    (said,) = run(network, tool("curl"), "--silent", "--show-error", "-x", proxy, *options, url)
    return said


def pages(network: NamedNetwork, proxy: str) -> set[str]:
    """Who answers each of the clients for pages, by CONNECT and by whole URLs."""
    with network.entered():
        by_requests = requests.get(PAGE, proxies={"http": proxy}, timeout=PATIENCE_S).text
    return {
        by_requests,
        curl(network, proxy),
        curl(network, proxy, "--proxytunnel"),
        curl(network, proxy, "--proxy-anyauth"),
        *run(network, tool("node"), str(FOLDER / "proxied.mjs"), proxy, PAGE, PAGE),
    }


def chats(network: NamedNetwork, proxy: str) -> set[str]:
    """Who greets each of the clients for WebSockets."""
    with network.entered(), connect(CHAT, proxy=proxy, open_timeout=PATIENCE_S) as chat:
        said = str(chat.recv())
    return {said, *run(network, tool("node"), str(FOLDER / "proxied.mjs"), proxy, CHAT)}


def test_a_client_comes_back_to_its_address_of_a_destination_through_any_node(
    network: NamedNetwork, tmp_path: Path
) -> None:
    machines = {ip: AddressServer(network, ip) for ip in MACHINES}
    first, second = network.start(2, workers=(0, 2), template=NODE)
    proxies = [f"http://{node}:3128" for node in network.nodes]
    users = [f"http://ali:open%20sesame@{node}:3129" for node in network.nodes]

    (page,) = set.union(*(pages(network, proxy) for proxy in proxies))
    (chat,) = set.union(*(chats(network, proxy) for proxy in proxies))
    (of_user,) = set.union(*(pages(network, proxy) for proxy in users))
    assert {page, chat, of_user} <= set(MACHINES)
    sources = [f"127.0.{number}.1" for number in range(1, 17)]
    others = [
        {curl(network, proxy, "--interface", source) for proxy in proxies} for source in sources
    ]
    assert all(len(answers) == 1 for answers in others)
    assert len(set.union(*others)) > 1, "the addresses share the clients"

    first.kill()
    assert pages(network, proxies[1]) == {page}
    assert chats(network, proxies[1]) == {chat}
    assert pages(network, users[1]) == {of_user}

    # The address does not answer any more: all go to the same other one, and stay there.
    machines[page].stop()
    (other,) = pages(network, proxies[1])
    assert other != page
    first.start()
    wait_until(lambda: first.output().count("node ready") == 2, "the node is back")
    assert set.union(*(pages(network, proxy) for proxy in proxies)) == {other}
    assert second.is_running

    lines = [json.loads(line) for line in (tmp_path / "1.jsonl").read_text().splitlines()]
    lines = [line for line in lines if line.get("event") != "tunnel_end"]
    assert {line["status"] for line in lines} == {200}
    assert {line["method"] for line in lines} == {"CONNECT", "GET"}


@pytest.fixture
def trap(network: NamedNetwork) -> Iterator[socket.socket]:
    """A port that must not be reached: a connection to it would wait there to be accepted."""
    with network.entered():
        trap = socket.create_server(("127.0.0.41", 8000))
    with trap:
        yield trap
        assert readable([trap], 0) == [], "somebody has come"


STATUS = ("--output", "/dev/null", "--write-out", "%{http_code}")


def test_nothing_is_reached_that_is_not_allowed_wherever_names_lead(
    network: NamedNetwork, trap: socket.socket
) -> None:
    allowed, forbidden = MACHINES[0], trap.getsockname()[0]
    AddressServer(network, allowed)
    network.start(1, template=NODE)
    proxy = f"http://{network.nodes[0]}:3128"
    network.places = [allowed]
    assert curl(network, proxy) == allowed
    assert curl(network, proxy, *STATUS, url="http://control.example:8000/") == "403"
    assert curl(network, proxy, *STATUS, url=f"http://{forbidden}:8000/") == "403"

    network.places = [forbidden]
    assert curl(network, proxy, *STATUS, url="http://other.test:8000/") == "403"
    network.places = [forbidden, allowed]
    assert curl(network, proxy, url="http://third.test:8000/") == allowed


def test_a_redirection_leads_no_further_than_the_client_may_go(
    network: NamedNetwork, trap: socket.socket
) -> None:
    AddressServer(network, MACHINES[0])
    network.places = [MACHINES[0]]
    network.start(1, template=NODE)
    proxy, follows = f"http://{network.nodes[0]}:3128", ("--location", *STATUS)
    forbidden = trap.getsockname()[0]
    places = {"other.test:8000": "200", f"{forbidden}:8000": "403", "control.example:8000": "403"}
    assert {place: curl(network, proxy, *follows, url=f"{PAGE}to/{place}") for place in places} == (
        places
    )


def test_a_name_whose_answers_change_all_the_time_leads_to_no_other_address(
    network: NamedNetwork, trap: socket.socket
) -> None:
    """Whoever owns a name answers the check with one address, and the connection with another."""
    allowed, forbidden = MACHINES[0], trap.getsockname()[0]
    AddressServer(network, allowed)
    network.places = [allowed]
    network.start(2, template=NODE)
    proxies = [f"http://{node}:3128" for node in network.nodes]
    answers = Counter[str]()
    for number in range(40):
        network.places = [forbidden] if number % 2 else [allowed]
        url = f"http://name-{number // 3}.test:8000/"
        source = f"127.0.{1 + number % 3}.1"
        for proxy in proxies:
            answers[curl(network, proxy, "--interface", source, *STATUS, url=url)] += 1
    assert answers.keys() == {"200", "403"}


def reached(network: NamedNetwork, node: str, source: str, *, by_tunnel: bool = True) -> str:
    """The address at which a client arrives."""
    client = http.client.HTTPConnection(node, 3128, PATIENCE_S, (source, 0))
    network.clients.append(client)
    if by_tunnel:
        client.set_tunnel("control.test", 8000)
    with network.entered():
        client.request("GET", "/" if by_tunnel else PAGE, headers={"Connection": "close"})
    with client.getresponse() as response:
        said = response.read().decode()
    client.close()
    assert response.status == 200, said
    return said


def command(network: NamedNetwork, *words: str) -> str:
    admin = f"{network.nodes[-1]}:7900"
    return " ".join(run(network, sys.executable, "-m", "meshlb", *words, "--admin", admin))


def test_200_clients_keep_their_address_while_dns_gives_2_of_8(network: NamedNetwork) -> None:
    network.places, network.part = [f"127.0.0.{number}" for number in range(21, 29)], 2
    for ip in network.places:
        AddressServer(network, ip).server.socket.listen(64)
    nodes = network.start(3, workers=(0, 2, 0), template=NODE)
    seen = {f"127.0.2.{number}": set[str]() for number in range(1, 201)}

    def visit(proxies: list[str], *, by_tunnel: bool = True) -> None:
        """Let each client come through all `proxies` at the same time."""
        with ThreadPoolExecutor(12) as threads:
            visits = [
                (source, threads.submit(reached, network, node, source, by_tunnel=by_tunnel))
                for source in seen
                for node in proxies
            ]
        for source, each in visits:
            seen[source].add(each.result())
        assert {source: ips for source, ips in seen.items() if len(ips) > 1} == {}

    visit(network.nodes)
    for node in nodes:
        node.signal(signal.SIGHUP)
    wait_until(lambda: all("reloaded" in node.output() for node in nodes), "all have reloaded")
    visit(network.nodes[:2], by_tunnel=False)
    nodes[0].kill()
    visit(network.nodes[1:])
    assert set.union(*seen.values()) == set(network.places)

    pins = network.told(network.nodes[2], "/v1/pins?limit=1000")["pins"]
    assert Counter(pin["backend"] for pin in pins) == Counter(ip for (ip,) in seen.values())
    by_hash = network.told(network.nodes[2], f"/v1/explain?pool=@forward&key={pins[0]['key']}")
    assert by_hash["backend"] == pins[0]["backend"]
    (ip,), key = seen["127.0.2.1"], "127.0.2.1 control.test:8000"
    assert f"backend {ip} " in command(network, "explain", key)
    there = network.told(network.nodes[2], f"/v1/pins?pool=@forward&backend={ip}")["pins"]
    assert len(there) == list(seen.values()).count({ip})
    for url, statuses in {
        PAGE: [200, 407],
        "https://ali@control.test:8000": [200, 200],
        "https://ali@control.example": [403, 403],
    }.items():
        routes = network.told(network.nodes[2], f"/v1/routes?url={url}")["routes"]
        assert [route["status"] for route in routes] == statuses


PARENTS = """
parents = [{{ pool = "near" }}, {{ url = "http://127.0.0.52:3128" }}]
[pool.near]
backend = [{{ name = "one", address = "127.0.0.51:3128" }}]
sticky = [{{ by = "source-ip" }}]
health = {{ interval = "200ms", fall = 1 }}
"""

JAVA = """
import java.net.*;
import java.net.http.*;

class Fetch {
    public static void main(String[] words) throws Exception {
        var proxy = new InetSocketAddress(words[0], 3129);
        var page = URI.create(words[1]);
        System.setProperty("jdk.http.auth.tunneling.disabledSchemes", "");
        Authenticator.setDefault(new Authenticator() {
            protected PasswordAuthentication getPasswordAuthentication() {
                return new PasswordAuthentication("ali", "open sesame".toCharArray());
            }
        });
        var through = new Proxy(Proxy.Type.HTTP, proxy);
        var body = page.toURL().openConnection(through).getInputStream().readAllBytes();
        System.out.println(new String(body));
        var client = HttpClient.newBuilder().proxy(ProxySelector.of(proxy))
            .authenticator(Authenticator.getDefault()).build();
        var request = HttpRequest.newBuilder(page).build();
        System.out.println(client.send(request, HttpResponse.BodyHandlers.ofString()).body());
        var tunnel = new Socket(through);
        tunnel.connect(InetSocketAddress.createUnresolved(page.getHost(), page.getPort()));
        tunnel.getOutputStream().write("GET / HTTP/1.0\\r\\n\\r\\n".getBytes());
        var all = new String(tunnel.getInputStream().readAllBytes());
        System.out.println(all.substring(all.lastIndexOf("\\n")));
    }
}
"""


def by_apt(network: NamedNetwork, proxy: str) -> set[str]:
    """Who answers three downloads of apt."""
    files = [network.folder / f"apt-{next(network.sessions)}" for _ in range(3)]
    digest = hashlib.sha256(MACHINES[0].encode()).hexdigest()  # With one, apt pipelines.
    wanted = [word for file in files for word in (PAGE + file.name, str(file), f"SHA256:{digest}")]
    options = ("-o", f"Acquire::http::Proxy={proxy}", "-o", "APT::Sandbox::User=root")
    run(network, APT, *options, "download-file", *wanted)
    return {file.read_text() for file in files}


def test_real_clients_log_in_and_get_through_parents_of_which_one_dies(
    network: NamedNetwork,
) -> None:
    require("tinyproxy", "java", "javac")
    if not Path(APT).exists():
        pytest.skip("apt is not installed")
    network.places = [AddressServer(network, MACHINES[0]).ip]
    (node,) = network.start(1, workers=(2,), template=NODE + PARENTS)
    parents = []
    for ip in ("127.0.0.51", "127.0.0.52"):
        (config := network.folder / f"{ip}.conf").write_text(f"Listen {ip}\nPort 3128\n")
        argv = [tool("tinyproxy"), "-d", "-c", str(config)]
        parents.append(Child(ip, argv, network.folder / f"{ip}.log", place=network))
        parents[-1].mounts = node.mounts
        parents[-1].start()

    def is_up() -> bool:
        return bool(
            network.told(network.nodes[0], "/v1/pools")["pools"][0]["backends"][0]["state"] == "up"
        )

    wait_until(lambda: is_up() and all("Accepting" in p.output() for p in parents), "parents serve")
    proxy = f"http://ali:open%20sesame@{network.nodes[0]}:3129"
    (source := network.folder / "Fetch.java").write_text(JAVA)
    assert run(network, tool("java"), str(source), network.nodes[0], PAGE) == network.places * 3
    for parent in parents:
        assert "control.test" not in parents[1].output()
        assert pages(network, proxy) | chats(network, proxy) | by_apt(network, proxy) == set(
            network.places
        )
        assert "CONNECT control.test:8002" in parent.output()
        parent.kill()
    assert by_apt(network, f"http://{network.nodes[0]}:3128") == set(network.places)
