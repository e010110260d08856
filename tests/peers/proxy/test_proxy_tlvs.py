"""What backends learn of a client's TLS from the PROXY header: beside HAProxy, and in nginx."""

import re
import socket
import ssl
import subprocess
from collections.abc import Iterator
from ctypes import c_char_p, c_int, c_long, c_void_p
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.x509.oid import NameOID

from meshlb.core.protocols.proxy_protocol import missing_bytes
from meshlb.net.tls.channel import direct_openssl
from meshlb.net.tls.ssl_internals import inner_object
from tests.fakes.certificates import Authority, unverified
from tests.peers.conftest import StartNode
from tests.peers.harness import backends
from tests.peers.harness.backends import Backend
from tests.peers.harness.child import PATIENCE_S
from tests.peers.harness.mesh import Node
from tests.peers.harness.ports import free_port

EXPECTS_PROXY = "proxy_protocol = true\nproxy_protocol_from = ['127.0.0.0/8']"
HAPROXY = """
defaults
    timeout connect 1m
    timeout client 1m
    timeout server 1m
listen mqtt
    bind 127.0.0.1:{port} ssl crt {pair} ca-file {ca} verify optional
    server s1 127.0.0.1:{backend_port} {params}
"""
NGINX = """
    server {{
        listen 127.0.0.1:{port} proxy_protocol;
        return 200 "[$proxy_protocol_tlv_ssl_verify $proxy_protocol_tlv_ssl_version
            $proxy_protocol_tlv_ssl_cn $proxy_protocol_tlv_authority]";
    }}
"""
FORGED = bytes.fromhex(
    # A header that claims the server name `evil`, and a verified certificate of `root`.
    "0d0a0d0a000d0a515549540a 21 11 0022 c0000207 c6336401 1267 01bb"
    "02 0004 6576696c 20 000c 07 00000000 22 0004 726f6f74"
)
NOT_VERIFIED = bytes.fromhex("20 000f 01 00000001 21 0007") + b"TLSv1.3"
TLV_OFFSET = 28
"""Where the extensions begin in a header for IPv4."""


class Site:
    """A CA, the proxies' certificate, and a backend that the test plays."""

    def __init__(self, folder: Path, server: socket.socket, start_node: StartNode) -> None:
        self.folder = folder
        self.server = server
        self.backend = Backend("s1", [], folder, server.getsockname()[1])
        self.authority = Authority(folder)
        self.files = self.authority.sign("shop.example")
        self._start_node = start_node

    def node(self, tlvs: str, listener: str = "", workers: int = 0, tls: str = "") -> Node:
        return self._start_node(
            backends=[self.backend],
            protocol="tcp",
            sticky=['{ by = "source-ip" }'],
            workers=workers,
            listener=f'{listener}\ntls = {{ cert = "{self.files.cert}", key = "{self.files.key}",'
            f' client_ca = "{self.authority.ca}", client_verify = "optional"{tls} }}',
            pool=f'proxy_protocol = "v2"\nproxy_tlvs = {tlvs}',
        )

    def haproxy(self, params: str) -> int:
        backends.require("haproxy")
        pair, config, port = self.folder / "pair.pem", self.folder / "haproxy.cfg", free_port()
        pair.write_bytes(self.files.cert.read_bytes() + self.files.key.read_bytes())
        config.write_text(
            HAPROXY.format(
                port=port,
                pair=pair,
                ca=self.authority.ca,
                backend_port=self.backend.port,
                params=params,
            )
        )
        argv = [backends.tool("haproxy"), "-db", "-f", str(config)]
        backends.start([Backend("h1", argv, self.folder, port)])
        return port

    def client(self, *common_names: str, authority: Authority | None = None) -> ssl.SSLContext:
        """Return the context of a client whose certificate has these common names."""
        subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, cn) for cn in common_names])
        files = (authority or self.authority).sign("client", subject=subject)
        context = unverified()
        context.load_cert_chain(files.cert, files.key)
        return context

    def tlvs(
        self,
        port: int,
        context: ssl.SSLContext,
        *,
        name: str = "shop.example",
        first: bytes = b"",
        session: ssl.SSLSession | None = None,
    ) -> tuple[bytes, ssl.SSLSession | None]:
        """Connect after sending `first`; return the backend's extensions, and the TLS session."""
        with socket.create_connection(("127.0.0.1", port), PATIENCE_S) as sock:
            sock.sendall(first)
            with context.wrap_socket(sock, server_hostname=name, session=session) as client:
                backend, header = self.accept()
                with backend:
                    backend.sendall(b"!")
                    assert client.recv(1) == b"!"
                assert client.session_reused == (session is not None)
                saved = client.session
                client.unwrap()  # HAProxy forgets a session that ends without close_notify.
                return header[TLV_OFFSET:], saved

    def accept(self) -> tuple[socket.socket, bytes]:
        """Return the next connection that is not a probe, and its header."""
        while True:
            backend = self.server.accept()[0]
            backend.settimeout(PATIENCE_S)
            header = b""
            while len(header) < 16 or missing_bytes(header):
                header += (byte := backend.recv(1))
                assert byte, header
            if len(header) >= TLV_OFFSET:
                return backend, header
            backend.close()


@pytest.fixture
def site(tmp_path: Path, start_node: StartNode) -> Iterator[Site]:
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.settimeout(PATIENCE_S)
        yield Site(tmp_path, server, start_node)


@pytest.mark.parametrize(
    ("tlvs", "params", "workers"),
    [
        ('["ssl"]', "send-proxy-v2-ssl", 0),
        ('["ssl-cn"]', "send-proxy-v2-ssl-cn", 0),
        ('["ssl-cn", "authority"]', "send-proxy-v2-ssl-cn proxy-v2-options authority", 2),
    ],
)
def test_the_bytes_are_those_of_haproxy(site: Site, tlvs: str, params: str, workers: int) -> None:
    ports = site.haproxy(params), site.node(tlvs, workers=workers).port
    for version in (ssl.TLSVersion.TLSv1_3, ssl.TLSVersion.TLSv1_2):
        context = site.client("Zoë, sensor 7")
        context.maximum_version = version
        found = []
        for port in ports:
            new, session = site.tlvs(port, context)
            found.append((new, site.tlvs(port, context, session=session)[0]))
        print(*(each.hex(" ") for pair in found for each in pair), sep="\n")
        assert found[0] == found[1]
        assert ("Zoë, sensor 7".encode() in found[1][1]) == ("cn" in tlvs)

    # This is the one difference: HAProxy reports the result 0 without a certificate too.
    theirs, ours = (site.tlvs(port, unverified())[0] for port in ports)
    assert ours.endswith(NOT_VERIFIED)
    assert theirs == ours.replace(b"\x01\0\0\0\x01", b"\x01\0\0\0\0")


def test_a_client_cannot_forge_them(site: Site) -> None:
    port = site.node('["ssl-cn", "authority"]', EXPECTS_PROXY).port

    def tlvs(context: ssl.SSLContext, name: str = "Shop.Example") -> bytes:
        return site.tlvs(port, context, name=name, first=FORGED)[0]

    authority = b"\x02\x00\x0cshop.example"
    assert tlvs(site.client("ann")).endswith(b"\x22\x00\x03ann")
    assert tlvs(unverified()) == authority + NOT_VERIFIED
    assert tlvs(unverified(), "a\r\n\x22 b") == NOT_VERIFIED

    without_name = authority + bytes.fromhex("20 000f 07 00000000 21 0007") + b"TLSv1.3"
    for names in (["root\0.ann"], ["ann\nroot"], ["ann", "root"]):
        assert tlvs(site.client(*names)) == without_name

    stranger = site.client("root", authority=Authority(site.folder, "stranger"))
    with socket.create_connection(("127.0.0.1", port), PATIENCE_S) as sock:
        sock.sendall(FORGED)
        with stranger.wrap_socket(sock) as client, pytest.raises(ssl.SSLError):
            client.recv(1)
    assert tlvs(site.client("bo")).endswith(b"\x22\x00\x02bo")


def test_nginx_reads_them(site: Site) -> None:
    backends.require("nginx")
    said = subprocess.run(
        [backends.tool("nginx"), "-v"], capture_output=True, text=True, check=True
    )
    if [*map(int, re.findall(r"\d+", said.stderr)[:3])] < [1, 23, 2]:
        pytest.skip("nginx has `$proxy_protocol_tlv_*` only from 1.23.2 on")
    port = free_port()
    site.backend = backends.nginx_with(NGINX.format(port=port), "s1", site.folder, port)
    backends.start([site.backend])
    node = site.node('["ssl-cn", "authority"]')

    def seen(context: ssl.SSLContext) -> list[str]:
        sock = socket.create_connection(("127.0.0.1", node.port), PATIENCE_S)
        with context.wrap_socket(sock, server_hostname="shop.example") as client:
            client.sendall(b"GET / HTTP/1.0\r\n\r\n")
            with client.makefile() as response:
                return response.read().partition("[")[2].removesuffix("]").split()

    assert seen(site.client("ann")) == ["0", "TLSv1.3", "ann", "shop.example"]
    assert seen(unverified()) == ["1", "TLSv1.3", "shop.example"]


NOT_ASCII = "ü.example".encode()


def shake_hands_with_raw_name(port: int) -> socket.socket:
    """Connect with the server name `NOT_ASCII`, which Python's own client cannot send."""
    openssl = direct_openssl()
    assert openssl is not None
    sock = socket.create_connection(("127.0.0.1", port), PATIENCE_S)
    client = unverified().wrap_socket(sock, do_handshake_on_connect=False)
    control = openssl.function("SSL_ctrl", c_long, c_void_p, c_int, c_long, c_char_p)
    set_host_name = 55  # SSL_CTRL_SET_TLSEXT_HOSTNAME
    assert control(openssl.connection_of(inner_object(client)), set_host_name, 0, NOT_ASCII) == 1
    try:
        client.do_handshake()
    except OSError:
        client.close()
        raise
    return client


@pytest.mark.parametrize("workers", [0, 2])
def test_a_server_name_that_is_not_ascii_is_left_out(site: Site, workers: int) -> None:
    node = site.node('["ssl", "authority"]', workers=workers)
    with shake_hands_with_raw_name(node.port):
        backend, header = site.accept()
        backend.close()
    assert header[TLV_OFFSET:] == NOT_VERIFIED
    assert "Traceback" not in node.output()


@pytest.mark.parametrize("workers", [0, 2])
def test_a_listener_that_chooses_by_name_refuses_such_a_name_without_a_traceback(
    site: Site, workers: int
) -> None:
    blog = site.authority.sign("blog.example")
    certificates = f', certificates = [{{ cert = "{blog.cert}", key = "{blog.key}" }}]'
    node = site.node('["authority"]', workers=workers, tls=certificates)
    with pytest.raises(ssl.SSLError):
        shake_hands_with_raw_name(node.port)
    assert site.tlvs(node.port, unverified(), name="blog.example")[0].endswith(b"blog.example")
    assert "UnicodeDecodeError" not in node.output()
