"""The PROXY protocol with others who speak it: HAProxy in front, HAProxy and nginx behind."""

import socket
import subprocess
from pathlib import Path

import pytest

from tests.fakes.certificates import Authority
from tests.peers.conftest import StartNode
from tests.peers.harness import backends
from tests.peers.harness.backends import Backend
from tests.peers.harness.ports import free_port

EXPECTS_PROXY = "proxy_protocol = true\nproxy_protocol_from = ['127.0.0.0/8']"
CLIENT = "127.0.0.77"
"""Another loopback address than any proxy's own."""

NGINX = """
    server {{
        listen 127.0.0.1:{port} proxy_protocol;
        location / {{ return 200 "$proxy_protocol_addr $proxy_protocol_port"; }}
        location /scheme {{ return 200 "$http_x_forwarded_proto"; }}
    }}
"""
HAPROXY = """
defaults
    mode {mode}
    timeout connect 5s
    timeout client 20s
    timeout server 20s
listen web
    bind 127.0.0.1:{port} {bind}
    {rule}
"""
SAY_SOURCE = 'http-request return content-type text/plain lf-string "%[src] %[src_port]"'


def haproxy(root: Path, *, mode: str, bind: str = "", rule: str) -> Backend:
    backends.require("haproxy")
    port = free_port()
    folder = root / f"haproxy-{port}"
    folder.mkdir()
    config = folder / "haproxy.cfg"
    config.write_text(HAPROXY.format(mode=mode, port=port, bind=bind, rule=rule))
    return Backend("h1", [backends.tool("haproxy"), "-db", "-f", str(config)], folder, port)


def nginx(root: Path) -> Backend:
    port = free_port()
    return backends.nginx_with(NGINX.format(port=port), "n1", root, port)


def ask(port: int, times: int) -> None:
    """Ask from `CLIENT` on one connection; the backend must say that it was this client."""
    with socket.socket() as client:
        client.settimeout(60)
        client.bind((CLIENT, 0))
        client.connect(("127.0.0.1", port))
        own = "{} {}".format(*client.getsockname()).encode()
        for _ in range(times):
            client.sendall(b"GET / HTTP/1.1\r\nHost: shop\r\n\r\n")
            heard = b""
            while not heard.endswith(own):
                piece = client.recv(4_096)
                assert piece, heard
                heard += piece
            assert heard.startswith(b"HTTP/1.1 200 OK\r\n")


@pytest.mark.parametrize(
    ("version", "behind", "protocol"),
    [
        ("v1", "haproxy", "http"),
        ("v1", "nginx", "tcp"),
        ("v2", "haproxy", "tcp"),
        ("v2", "nginx", "http"),
    ],
)
def test_a_client_keeps_its_address_on_the_way_through_three_proxies(
    version: str, behind: str, protocol: str, tmp_path: Path, start_node: StartNode
) -> None:
    if behind == "nginx":
        backend = nginx(tmp_path)
    else:
        backend = haproxy(tmp_path, mode="http", bind="accept-proxy", rule=SAY_SOURCE)
    backends.start([backend])
    node = start_node(
        backends=[backend],
        sticky=['{ by = "source-ip" }'],
        protocol=protocol,
        listener=EXPECTS_PROXY,
        pool=f'proxy_protocol = "{version}"',
    )
    says = "send-proxy-v2 proxy-v2-options crc32c,unique-id" if version == "v2" else "send-proxy"
    front = haproxy(tmp_path, mode="tcp", rule=f"server lb-1 127.0.0.1:{node.port} {says}")
    backends.start([front])

    ask(front.port, times=3)
    assert node.metric("meshlb_proxy_headers_refused_total") == 0


@pytest.mark.parametrize("scheme", ["https", "http"])
def test_a_client_whose_tls_ends_at_the_proxy_in_front_counts_as_one_of_https(
    scheme: str, tmp_path: Path, start_node: StartNode
) -> None:
    backends.require("curl")
    backend = nginx(tmp_path)
    backends.start([backend])
    node = start_node(backends=[backend], listener=EXPECTS_PROXY, pool='proxy_protocol = "v2"')
    authority = Authority(tmp_path)
    files = authority.sign("front", names=("shop.example",))
    both = tmp_path / "front.pem"
    both.write_bytes(Path(files.cert).read_bytes() + Path(files.key).read_bytes())
    front = haproxy(
        tmp_path,
        mode="tcp",
        bind=f"ssl crt {both}" if scheme == "https" else "",
        rule=f"server lb-1 127.0.0.1:{node.port} send-proxy-v2-ssl-cn",
    )
    backends.start([front])

    argv = ["curl", "--silent", "--show-error", "--include", "--max-time", "60"]
    argv += ["--cacert", str(authority.ca), "--resolve", f"shop.example:{front.port}:127.0.0.1"]
    argv.append(f"{scheme}://shop.example:{front.port}/scheme")
    answer = subprocess.run(argv, check=True, capture_output=True, text=True).stdout
    assert answer.endswith(f"\n\n{scheme}")
    assert ("; Secure" in answer) == (scheme == "https")
