"""The application behind the proxies of `deployed` and `options`: one nginx, and its visitors.

It stands for two backends, each of which can be reached in several ways.
"""

import random
from dataclasses import dataclass
from pathlib import Path

from tests.bench import https_load
from tests.bench.frame import LOAD_CORE
from tests.bench.https_load import HOST, Load, Request
from tests.fakes.certificates import Authority, Files
from tests.peers.harness import backends
from tests.peers.harness.backends import Backend, nginx_with
from tests.peers.harness.ports import free_port

PAGE_BYTES = 700
ITEMS = 150
"""The lines of the page below `/html`, which has 11 kB."""

SECOND_ADDRESS = "127.0.0.2"
SOCKET = "application.sock"

WAYS = {"plain": "", "tls": "ssl", "h2": "http2", "proxied": "proxy_protocol"}
"""How a backend can be reached, with nginx's word for it."""

ECHO = ("X-Echo", "yes")
"""With this field in a request, the response's field of that name says what the backend saw."""

SEEN = (
    "$request_uri $server_protocol tls=$ssl_protocol at=$server_addr"
    " proxied=$proxy_protocol_addr for=$http_x_forwarded_for note=$http_x_note;"
)

SERVER = """
    map $http_x_echo $echo {{
        "" "";
        default "{seen}";
    }}
    server {{
        {listen}
        ssl_protocols TLSv1.3; ssl_certificate {files.cert}; ssl_certificate_key {files.key};
        keepalive_requests 100000000;
        default_type text/html; root {folder};
        add_header Cache-Control private; add_header X-Echo $echo;
        location / {{ return 200 "{page}"; }}
        location /stream {{ ssi on; return 200 "{page}"; }}
        location /closing {{ keepalive_timeout 0; return 200 "{page}"; }}
        location /html {{ try_files /page.html =404; }}
        location /login {{
            add_header Set-Cookie "JSESSIONID=$request_id; Path=/"; return 200 "{page}";
        }}
        location /linking {{
            add_header Content-Location http://$server_addr:$server_port/here; return 200 "{page}";
        }}
        location /setting {{ add_header Set-Cookie "seen=1; Path=/"; return 200 "{page}"; }}
        location /verify {{ add_header Remote-User ann; return 204; }}
    }}
"""

PAGES = Request(
    "GET",
    ("/catalogue/{page}", "/cart/{page}", "/api/v1/items/{page}"),
    answer_bytes=PAGE_BYTES,
    own_fields=(("X-Session", "{session}"),),
    cookies="_ga=GA1.2.{session}.1700000000; theme=dark",
)

BROWSERS = Load(PAGES, connections=32, streams=3, http2=True, addresses=32)
"""The usual load: HTTP/2 over TLS, and each connection has its own address and session."""


@dataclass(frozen=True, slots=True)
class Application:
    """The running application, with a certificate and the programs of the load in `root`."""

    root: Path
    files: Files
    authority: Path
    ports: dict[str, list[int]]
    """By the way in which they are reached."""

    @classmethod
    def start(cls, root: Path) -> Application:
        https_load.build(root)
        authority = Authority(root)
        files = authority.sign("bench", names=(HOST,))
        authority.sign("client")
        ports = {way: [free_port(), free_port()] for way in WAYS}
        places = [f"127.0.0.1:{port} {WAYS[way]}" for way in WAYS for port in ports[way]]
        places += [f"{SECOND_ADDRESS}:{port}" for port in ports["plain"]]
        places.append(f"unix:{root / SOCKET}")
        listen = " ".join(f"listen {place} backlog=4096;" for place in places)

        draw = random.Random(1)
        words = ["".join(draw.choices("etaoinshrdlu", k=draw.randint(2, 9))) for _ in range(400)]
        page = " ".join(draw.choices(words, k=PAGE_BYTES))[:PAGE_BYTES]
        item = '<li class="item"><a href="/item/{}">{}</a></li>\n'
        items = (item.format(n, " ".join(draw.choices(words, k=6))) for n in range(ITEMS))
        (root / "page.html").write_text("".join(items))

        http = SERVER.format(listen=listen, files=files, folder=root, page=page, seen=SEEN)
        server = nginx_with(http, "application", root, ports["plain"][0])
        server.pin(LOAD_CORE)
        backends.start([server])
        return cls(root, files, authority.ca, ports)

    def backends(self, way: str) -> list[Backend]:
        """Return the names and ports under which a proxy knows it."""
        ports = enumerate(self.ports[way], 1)
        return [Backend(f"s{number}", (), self.root, port) for number, port in ports]
