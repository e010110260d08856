"""Compares all that clients and backends see of nginx, and of a file that passes `--strict`.

A backend reports its target, Host, TLS, login and edited headers. A client sees the status, the
whole address of a redirect, and an added header. Only repeated slashes in paths count as one.
"""

import http.client
import random
import re
from base64 import b64encode
from collections.abc import Iterator, Sequence
from contextlib import closing
from pathlib import Path
from urllib.parse import urljoin

from tests.fakes.certificates import Authority
from tests.peers.beside.access.comparison import SILENT, Comparison, Finding
from tests.peers.beside.access.nginx import LOGINS, NginxAccess
from tests.peers.beside.access.samples import Line, Request, Sample
from tests.peers.beside.edits import NGINX_REWRITES
from tests.peers.harness import backends
from tests.peers.harness.backends import nginx_with
from tests.peers.harness.child import PATIENCE_S
from tests.peers.harness.ports import free_port

REPORTED = (
    "$request_uri $http_host $scheme $ssl_server_name $http_authorization $http_x_user $http_x_role"
)
LOCATIONS = ("/", "/", "/a/", "/a/", "/a", "^~ /b/", "= /a/", "= /a/x", "~ ^/a/(.*)", "~* X$")
NAMES = ("x.example", ".x.example", "y.example www.x.example", "_")
ORIGINS = (
    *("", "", "https://b.example", "https://$host", "$scheme://$http_host", "https://$server_name"),
    *("$scheme://${Host}:$server_port", "http://www.$host", "https://$set.example:8443"),
)
PATHS = ("/n", "/n/", "$uri", "$uri", "/n$uri", "$request_uri", "/n$request_uri", "/$1", "/n/$1")
QUERIES = ("", "", "", "?", "?p=1", "$is_args$args", "?$query_string", "?p=1&$args", "?p=$1")
PATTERNS = ("^", "^/(.*)$", "^(.*)$", "^(/.*)", "^/a/(.*)", "^/a/x$", "/a/(.+)", r"^/(a|b)/\w$")
SETTINGS = (
    [f"proxy_set_header Host {it};" for it in ("$host", "$http_host", "$proxy_host", "inner")],
    [f"proxy_set_header X-Role {it};" for it in ('""', "$http_x_role", "$set", "$Remote_Addr")],
    ["proxy_set_header X-User $remote_user;"],
    ['proxy_set_header Authorization "";', 'proxy_set_header Authorization "Bearer a\\"b";'],
    [f"add_header X-Added {it};" for it in ("a", "a always", "$host", "'a b' always")],
    [f"proxy_ssl_server_name {it};" for it in ("on", "on", "off")],
    [f"proxy_ssl_name {it};" for it in ("app.example", "$host")],
    [LOGINS[0], LOGINS[-1]],
    ["set $set b;", "set $set $set;"],
)
"""The lines of each kind, of which a block has at most one."""
LOGIN = f"Authorization: Basic {b64encode(b'ann:secret').decode()}"
TARGETS = ("/", "/a/", "/a/x", "/a/y?q=1", "/a/y%20z", "/b/a/x?q=1", "/ax", "/b/y", "/c?q=%2F")
REQUESTS = (
    *(Request(target, fields=(LOGIN, "X_Role: forged")) for target in (*TARGETS, "/a?q=1")),
    *(Request(target, fields=("X-Role: own",)) for target in TARGETS[::2]),
)


def _settings(chance: random.Random) -> list[Line]:
    return [Line(chance.choice(kind)) for kind in SETTINGS if chance.random() < 0.15]


def _redirect(chance: random.Random) -> Line:
    origin = chance.choice(ORIGINS)
    url = origin + chance.choice(PATHS) + chance.choice(QUERIES)
    if chance.random() < 0.5:
        return Line(f"return {chance.choice((301, 302, 307))} {url};")
    flag = chance.choice((" permanent", " redirect", "" if origin else " permanent"))
    return Line(f"rewrite {chance.choice(PATTERNS)} {url}{flag};")


def _location(chance: random.Random, match: str) -> Line:
    script = [Line(chance.choice(NGINX_REWRITES))] if chance.random() < 0.35 else []
    script += [_redirect(chance)] if chance.random() < 0.35 else []
    host = chance.choice(("http://%echo%", "http://%echo%", "https://%secure%", "http://$echo"))
    # In a regex location, nginx accepts a path only together with a variable.
    paths = ("/", "/a/", "/b", "/b/") if "$" in host or "~" not in match else ("",)
    variables = ("$request_uri", "/b$request_uri", "$uri$is_args$args", "/$1$is_args$args")
    path = chance.choice(chance.choice((("",), ("",), paths, variables)))
    passed = Line(f"proxy_pass {host}{path};", is_needed=True)
    block = (*_settings(chance), *chance.sample(script, len(script)), passed)
    return Line(f"location {match}", block)


def _seen(port: int, request: Request) -> str:
    """Return the status, the redirect, the added header, and the report of the backend."""
    host = f"www.x.example:{port}"
    fields = dict(each.split(": ") for each in request.fields) | {"Host": host}
    with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=PATIENCE_S)) as client:
        client.request("GET", request.target, headers=fields)
        response = client.getresponse()
    location = response.getheader("Location")
    # Browsers escape spaces, and an empty query is as good as none.
    location = location and urljoin(f"http://{host}/", location).replace(" ", "%20")
    added = response.getheader("X-Added") if response.status < 400 else None
    seen = f"{response.status} {location} {added} {response.getheader('X-Backend')}".strip()
    return re.sub("(?<!:)//+", "/", re.sub("[?&] ", " ", seen)).replace(f":{port}", ":PORT")


class ForwardedComparison(Comparison):
    """Draws redirects, rewrites, headers, TLS and logins, and compares what they result in."""

    def __init__(self, folder: Path) -> None:
        super().__init__(NginxAccess(), folder)
        ports = {"echo": free_port(), "secure": free_port()}
        self._addresses |= {name: f"127.0.0.1:{port}" for name, port in ports.items()}
        signed = Authority(folder).sign("app")
        server = (
            f"server {{ listen {self._addresses['echo']}; listen {self._addresses['secure']} ssl;"
            f"ssl_certificate {signed.cert}; ssl_certificate_key {signed.key};"
            "ssl_session_tickets off; ssl_session_cache off;"  # A resumed session keeps its name.
            f'underscores_in_headers on; add_header X-Backend "{REPORTED}"; return 200; }}'
        )
        backends.start([nginx_with(server, "echo", folder, ports["secure"])])

    def sample(self, chance: random.Random) -> Sample:
        """Return a file that passes `--strict`; the others are only counted."""
        while True:
            start = f"listen 127.0.0.1:%port%; server_name {chance.choice(NAMES)};"
            block = [Line(f"{start} set $echo %echo%; set $set a;", is_needed=True)]
            block += _settings(chance) + ([_redirect(chance)] if chance.random() < 0.15 else [])
            matches = dict.fromkeys(chance.sample(LOCATIONS, chance.randint(1, 3)))
            block += (_location(chance, match) for match in matches)
            sample = Sample((Line("server", tuple(block), is_needed=True),), REQUESTS)
            self.counts["generated"] += 1
            if (imported := self._import(sample, 8080)) and not imported.notes.has_losses:
                return sample

    def _compare_batch(self, samples: Sequence[Sample]) -> Iterator[Finding | None]:
        self._ports += [free_port() for _ in samples[len(self._ports) :]]
        batch = dict(zip(self._ports, samples, strict=False))
        texts = [self._text(each, port, lost=self._folder) for port, each in batch.items()]
        backends.start([old := self.dialect.start(texts, [*batch][-1], self._folder)])
        before = {port: [_seen(port, it) for it in each.requests] for port, each in batch.items()}
        old.kill()
        # Shrinking may leave a file that fails `--strict`.
        imports = {port: self._import(each, port) for port, each in batch.items()}
        strict = {
            port: each for port, each in imports.items() if each and not each.notes.has_losses
        }
        self._start_node(strict)
        for port, sample in batch.items():
            pairs = zip(sample.requests, before[port], strict=True) if port in strict else ()
            self.counts["compared"] += port in strict
            yield next(filter(None, (self._finding(port, sample, *pair) for pair in pairs)), None)
        self._node.kill()

    def _finding(self, port: int, sample: Sample, request: Request, old: str) -> Finding | None:
        if old.startswith(("400", "500")):
            return None  # The rewrites made a loop or an invalid path.
        text = self.dialect.text(sample.lines)
        if request.target.startswith("/a?") and "= /a/" in text and "auth_basic staff" in text:
            return None  # A login also covers the path without its final slash.
        self.counts[f"answered {old[0]}xx"] += 1
        now = _seen(port, request)
        is_alike = now == old or (old[:3], now[:3]) == ("401", "404")  # Nothing is served there.
        return None if is_alike else Finding(SILENT, sample.lines, request, old, now, ())

    def summary(self) -> str:
        return ", ".join(f"{count} {name}" for name, count in sorted(self.counts.items()))
