"""The rows for clients of HTTP and gRPC."""

import base64
import hashlib
import json
import random
import socket
import ssl
import subprocess
from collections.abc import Callable, Iterable, Mapping

import grpc

from tests.bench.tenfold.lab import Lab, Rows, Server, ask_each, lines, pool
from tests.fakes.certificates import Authority
from tests.peers.backends.rpc import SERVICE
from tests.peers.harness import backends
from tests.peers.harness.backends import Backend

rows = Rows()

REQUESTS = 300
"""The number of requests in a row whose size counts something else."""

ROUTE = '[[listener.routes]]\npool = "app"\n'
BY_HEADER = 'sticky = [{ by = "header", name = "X-Key" }]'
STICK_TABLE = "stick-table type string size 1m expire 20m\n stick on req.hdr(X-Key)"
FORWARD = "proxy_pass http://app; proxy_http_version 1.1; proxy_set_header Connection '';"

Request = tuple[str, Mapping[str, str]]


def upstream(origin: Backend) -> str:
    return f"upstream app {{ server 127.0.0.1:{origin.port}; keepalive 64; }}"


def haproxy(lab: Lab, origin: Backend, rules: str = "", backend: str = "") -> Server:
    return lab.haproxy(
        f"frontend web\n bind PORT\n{rules}\n default_backend app\n"
        f"backend app\n {backend}\n server s1 127.0.0.1:{origin.port}"
    )


def compare(
    lab: Lab,
    servers: Iterable[Server],
    request: Callable[[int], Request],
    count: int = REQUESTS,
    **options: object,
) -> None:
    """Send each server `count` numbered requests, after one that prepares its routes."""
    for server in servers:
        ask_each(server.port, [request(count)], **options)
        with lab.measuring(server):
            ask_each(server.port, map(request, range(count)), **options)


# Routes


@rows.add("routes by host", 300)
def hosts(lab: Lab, size: int) -> None:
    origin = lab.origin()
    site = f"server {{ listen PORT; server_name *.s@.test; location / {{ {FORWARD} }} }}"
    servers = (
        lab.meshlb(lines(ROUTE + 'host = "*.s@.test"', size), pool(origin)),
        lab.nginx("server_names_hash_max_size 65536;" + upstream(origin) + lines(site, size)),
    )
    compare(lab, servers, lambda n: ("/", {"Host": f"user{n}.s{n % size}.test"}))


@rows.add("routes by host_regex", 100)
def host_expressions(lab: Lab, size: int) -> None:
    origin, expression = lab.origin(), r"^([a-z0-9]+\.)?s@\.test$"
    site = f"server {{ listen PORT; server_name ~{expression}; location / {{ {FORWARD} }} }}"
    servers = (
        lab.meshlb(lines(ROUTE + f"host_regex = '{expression}'", size), pool(origin)),
        lab.nginx(upstream(origin) + lines(site, size)),
    )
    compare(lab, servers, lambda n: ("/", {"Host": f"user{n}.s{size - 1}.test"}))


@rows.add("routes by path_regex", 100)
def path_expressions(lab: Lab, size: int) -> None:
    origin, expression = lab.origin(), r"/v@/\d+$"
    locations = lines(f"location ~ {expression} {{ {FORWARD} }}", size)
    servers = (
        lab.meshlb(lines(ROUTE + f"path_regex = '{expression}'", size), pool(origin)),
        lab.nginx(f"{upstream(origin)} server {{ listen PORT; {locations} }}"),
    )
    compare(lab, servers, lambda n: (f"/api/v{size - 1}/{n}", {}))


@rows.add("routes by query, and its parameters", 100)
def queries(lab: Lab, size: int) -> None:
    origin = lab.origin()
    servers = (
        lab.meshlb('pool = "app"\n' + lines(ROUTE + 'query = { id = "@" }', size), pool(origin)),
        haproxy(lab, origin, lines(" use_backend app if { url_param(id) -m str @ }", size)),
    )
    compare(lab, servers, lambda n: (f"/?{'f=red&' * size}id=new{n}", {}), 30)


@rows.add("refused paths", 100)
def refusals(lab: Lab, size: int) -> None:
    origin, refusal = lab.origin(), '[[listener.routes]]\npath = "/admin@"\nrefuse = 403'
    servers = (
        lab.meshlb('pool = "app"\n' + lines(refusal, size), pool(origin)),
        haproxy(lab, origin, lines(" http-request deny if { path_beg /admin@/ }", size)),
    )
    compare(lab, servers, lambda n: (f"/Shop/caf%C3%A9;v={n}", {}))


@rows.add("refused networks", 10_000)
def deny_list(lab: Lab, size: int) -> None:
    origin = lab.origin()
    networks = [f"{11 + (n >> 15)}.{n >> 7 & 255}.{n % 128 * 2}.0/24" for n in range(size)]
    (listed := lab.folder / "networks").write_text("\n".join(networks))
    options = f'pool = "app"\ntrusted_proxies = ["127.0.0.1"]\nnot_from = {json.dumps(networks)}'
    rule = f" http-request deny if {{ req.hdr_ip(X-Forwarded-For) -f {listed} }}"
    servers = lab.meshlb(options, pool(origin)), haproxy(lab, origin, rule)
    compare(lab, servers, lambda n: ("/", {"X-Forwarded-For": f"198.51.{n >> 8}.{n & 255}"}))


@rows.add("headers and cookies of a request", 9)
def headers(lab: Lab, size: int) -> None:
    origin = lab.origin()

    def request(number: int) -> Request:
        cookies = "; ".join(f"c{n}={number}" for n in range(size))
        return "/", {**{f"X-{n}": f"{number}" for n in range(size)}, "Cookie": cookies}

    compare(lab, (lab.meshlb('pool = "app"', pool(origin)), haproxy(lab, origin)), request)


# Sessions


@rows.add("new sessions", 500)
def new_sessions(lab: Lab, size: int, workers: int = 0) -> None:
    origin = lab.origin()
    servers = (
        lab.meshlb('pool = "app"', pool(origin, BY_HEADER), workers=workers),
        haproxy(lab, origin, backend=STICK_TABLE),
    )
    compare(lab, servers, lambda n: ("/", {"X-Key": f"user-{n}"}), size)


@rows.add("new sessions with two workers", 500)
def new_sessions_with_workers(lab: Lab, size: int) -> None:
    new_sessions(lab, size, workers=2)


@rows.add("backends of a pool", 30)
def pool_size(lab: Lab, size: int) -> None:
    origin = lab.origin()
    address = f"127.0.0.1:{origin.port}"
    listed = lines(f'[[pool.app.backend]]\nname = "b@"\naddress = "{address}"', size)
    servers = (
        lab.meshlb('pool = "app"', f"[pool.app]\n{BY_HEADER}\n{listed}"),
        haproxy(lab, origin, backend=STICK_TABLE + "\n" + lines(f" server b@ {address}", size)),
    )
    compare(lab, servers, lambda n: ("/", {"X-Key": f"user-{n}"}))


# Bodies


def text_of(size_bytes: int) -> bytes:
    words = random.Random(1).choices([b"%x " % (n * 7919) for n in range(5_000)], k=size_bytes // 6)
    return b"".join(words)[:size_bytes]


@rows.add("MB of a download", 10)
def download(lab: Lab, size: int) -> None:
    origin = lab.origin()
    (origin.folder / "files/large").write_bytes(bytes(size * 10**6))
    servers = lab.meshlb('pool = "app"', pool(origin)), haproxy(lab, origin)
    compare(lab, servers, lambda _: ("/files/large", {}), 3)


@rows.add("MB of a buffered upload", 5)
def upload(lab: Lab, size: int) -> None:
    sink = f"client_max_body_size 0; server {{ listen PORT; location / {{ {FORWARD} }} }}"
    # nginx reads a whole body before it passes the request on, so this backend takes all of it.
    reader = lab.nginx(upstream(lab.origin()) + sink.replace("proxy_pass", NO_BODY), "reader")
    origin = reader.children[0]
    servers = (
        lab.meshlb(ROUTE + "buffer_requests = true", pool(origin)),
        lab.nginx(upstream(origin) + sink),
    )
    compare(lab, servers, lambda _: ("/", {}), 3, method="POST", body=bytes(size * 10**6))


NO_BODY = "proxy_pass_request_body off; proxy_set_header Content-Length ''; proxy_pass"


@rows.add("kB of a compressed body", 500)
def compression(lab: Lab, size: int) -> None:
    origin = lab.origin()
    (origin.folder / "files/text").write_bytes(text_of(size * 1_000))
    gzip = "gzip on; gzip_types text/plain;"
    servers = (
        lab.meshlb('pool = "app"\ncompress = true', pool(origin)),
        lab.nginx(
            f"{upstream(origin)} server {{ listen PORT; {gzip} location / {{ {FORWARD} }} }}"
        ),
    )
    compare(lab, servers, lambda _: ("/files/text", {"Accept-Encoding": "gzip"}), 3)


@rows.add("URLs in a rewritten WebDAV body", 1_000)
def webdav(lab: Lab, size: int) -> None:
    entries = lines("<D:response><D:href>/folder/file-@.txt</D:href></D:response>", size)
    listing = f'<?xml version="1.0"?><D:multistatus xmlns:D="DAV:">{entries}</D:multistatus>'
    (lab.folder / "listing.xml").write_text(listing)
    origin = lab.nginx(
        f"server {{ listen PORT; default_type application/xml; root {lab.folder};"
        " error_page 404 405 =207 /listing.xml; }",
        "dav",
    ).children[0]
    rewrite = "sub_filter <D:href>/ <D:href>/dav/; sub_filter_once off; sub_filter_types *;"
    route = ROUTE + 'path = "/dav"\nstrip_prefix = "/dav"\nmap_locations = true'
    peer = f"{upstream(origin)} server {{ listen PORT; location / {{ {rewrite} {FORWARD} }} }}"
    for server in (lab.meshlb(route, pool(origin)), lab.nginx(peer)):
        with lab.measuring(server):
            body = ask_each(server.port, [("/dav/x", {})] * 3, method="PROPFIND", status=207)
        assert body.count(b">/dav/folder/") == size


@rows.add("requests for static files", 500)
def static_files(lab: Lab, size: int) -> None:
    (www := lab.folder / "www").mkdir()
    for number in range(100):
        (www / f"{number}.css").write_bytes(text_of(4_000))
    servers = (
        lab.meshlb(f'routes = [{{ files = "{www}" }}]'),
        lab.nginx(f"sendfile on; server {{ listen PORT; root {www}; }}"),
    )
    compare(lab, servers, lambda n: (f"/{n % 100}.css", {}), size)


@rows.add("MB of a static file", 10)
def large_static_file(lab: Lab, size: int) -> None:
    (www := lab.folder / "www").mkdir()
    (www / "large.bin").write_bytes(bytes(size * 10**6))
    servers = (
        lab.meshlb(f'routes = [{{ files = "{www}" }}]'),
        lab.nginx(f"sendfile on; server {{ listen PORT; root {www}; }}"),
    )
    compare(lab, servers, lambda _: ("/large.bin", {}), 3)


# Logins


@rows.add("requests with a login service", 300)
def login_service(lab: Lab, size: int) -> None:
    origin = lab.origin()
    asking = f"location / {{ auth_request /verify; {FORWARD} }} location /verify {{ {FORWARD} }}"
    route = ROUTE + 'auth = { pool = "login", path = "/verify" }'
    servers = (
        lab.meshlb(route, pool(origin) + pool(origin, name="login")),
        lab.nginx(f"{upstream(origin)} server {{ listen PORT; {asking} }}"),
    )
    compare(lab, servers, lambda n: (f"/page/{n}", {"Cookie": f"login={n % 50}"}), size)


@rows.add("users of a users_file", 1_000)
def passwords(lab: Lab, size: int) -> None:
    origin = lab.origin()
    hashed = base64.b64encode(hashlib.sha1(b"secret").digest()).decode()
    (users := lab.folder / "users").write_text(lines(f"u@:{{SHA}}{hashed}", size))
    login = f"auth_basic site; auth_basic_user_file {users};"
    servers = (
        lab.meshlb(ROUTE + f'users_file = "{users}"', pool(origin)),
        lab.nginx(
            f"{upstream(origin)} server {{ listen PORT; location / {{ {login} {FORWARD} }} }}"
        ),
    )

    def request(number: int) -> Request:
        credentials = base64.b64encode(b"u%d:secret" % (number * 7919 % size)).decode()
        return "/", {"Authorization": f"Basic {credentials}"}

    compare(lab, servers, request)


# Protocols


@rows.add("certificates of a listener", 30)
def certificates(lab: Lab, size: int, handshakes: int = 100) -> None:
    origin, authority = lab.origin(), Authority(lab.folder)
    pairs = [authority.sign(f"s{number}.test") for number in range(size)]
    listed = ", ".join(f'{{ cert = "{pair.cert}", key = "{pair.key}" }}' for pair in pairs)
    sites = "".join(
        f"server {{ listen PORT ssl; server_name s{number}.test; ssl_certificate {pair.cert};"
        f" ssl_certificate_key {pair.key}; location / {{ {FORWARD} }} }}"
        for number, pair in enumerate(pairs)
    )
    context = ssl.create_default_context(cafile=authority.ca)
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    for server in (
        lab.meshlb(f'pool = "app"\ntls.certificates = [{listed}]', pool(origin)),
        lab.nginx(f"ssl_protocols TLSv1.2 TLSv1.3; {upstream(origin)} {sites}"),
    ):
        with lab.measuring(server):
            for name in (f"s{number % size}.test" for number in range(handshakes)):
                plain = socket.create_connection(("127.0.0.1", server.port))
                with context.wrap_socket(plain, server_hostname=name) as sock:
                    sock.sendall(b"GET / HTTP/1.1\r\nHost: %b\r\n\r\n" % name.encode())
                    assert sock.recv(4_096).startswith(b"HTTP/1.1 200")


@rows.add("TLS handshakes", 50)
def handshakes(lab: Lab, size: int) -> None:
    certificates(lab, 1, handshakes=size)


@rows.add("parallel streams of HTTP/2", 10)
def streams(lab: Lab, size: int) -> None:
    backends.require("h2load")
    origin = lab.origin()
    peer = f"listen web\n bind PORT proto h2\n server s1 127.0.0.1:{origin.port}"
    for server in (lab.meshlb('pool = "app"\nhttp2 = true', pool(origin)), lab.haproxy(peer)):
        argv = ["h2load", f"-n{size * 100}", f"-m{size}", f"http://127.0.0.1:{server.port}/"]
        with lab.measuring(server):
            output = subprocess.run(argv, capture_output=True, text=True, check=True).stdout
        assert f" {size * 100} 2xx" in output, output


@rows.add("messages of a gRPC stream", 1_000)
def grpc_stream(lab: Lab, size: int) -> None:
    origin = lab.start(backends.python_backend("rpc", "s1", lab.folder))
    for server in (
        lab.meshlb('pool = "app"\nhttp2 = true', pool(origin, 'protocol = "h2"')),
        lab.haproxy(f"listen web\n bind PORT proto h2\n server s 127.0.0.1:{origin.port} proto h2"),
    ):
        target, options = f"127.0.0.1:{server.port}", [("grpc.enable_http_proxy", 0)]
        with grpc.insecure_channel(target, options) as channel, lab.measuring(server):
            replies = channel.stream_stream(f"/{SERVICE}/Chat")(iter([bytes(200)] * size))
            assert sum(1 for _ in replies) == size
