"""Configurations that people have published, beside the proxies that they are for.

`python -m tests.peers.beside.published FOLDER` takes each `*.cfg` there for HAProxy and each
`*.conf` for nginx. They get ports, certificates and folders of this machine, and their servers a
backend that says what it hears. Requests are made from the hosts and paths that a file names.
Every `include` is removed first, so this tests the importer, and says nothing about a real site.
"""

import argparse
import re
import ssl
import tempfile
from collections import Counter
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass, field
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from meshlb.config import Settings, parse
from meshlb.config.schema import ListenerSettings, PoolSettings
from meshlb.core.protocols.http.request import RequestParser
from meshlb.foreign_syntax.source import UnreadableError
from meshlb.migration.convert import convert
from meshlb.proxy.actions.redirect import Redirect
from meshlb.proxy.routing.routes_from_settings import ListenerPools
from tests.fakes.certificates import Authority
from tests.peers.harness import backends
from tests.peers.harness.backends import Backend, nginx_with, tool
from tests.peers.harness.child import Child
from tests.peers.harness.ports import free_port

REQUESTS = 60
"""Of one port, at most."""

USUAL = """
    / /index.html /none/x /a.css /api/v1/x?y=1 /api /login /admin/users /static/app.js /images/a.png
    /ws/chat /favicon.ico /robots.txt /.git/config /x.php /health
"""
"""Paths that are asked for in any case."""

SHOWN = 3
"""Requests of each configuration that end elsewhere."""

LEFT_OUT = {
    "haproxy": r"(?m)^\s*(?:log|user|group|chroot|daemon|pidfile|ca-base|crt-base|http-check|"
    r"maxconn|nb(?:proc|thread)|stats\s+(?:socket|timeout)|option\s+httpchk|cpu-map)\b.*$",
    "nginx": r"(?m)(?<![\w$-])(?:access_log|brotli\w*|daemon|default_type|error_log|http2|include|"
    r"load_module|modsecurity\w*|pid|proxy_cache\w*|resolver|ssl_(?:ciphers|client_certificate|conf_command|"
    r"dhparam|ecdh_curve|session_tickets|stapling\w*|trusted_certificate)|types_hash_max_size|user|"
    r"worker_(?:processes|rlimit_nofile))\s+[^;{}]*;",
}
"""What concerns the machine, or takes a module; as for all of the rest, both proxies read that."""

AFTER_ADDRESS = re.compile(
    r" (?:ssl|check|check-ssl|backup|verify \w+|send-proxy(?:-v2)?|inter \S+|port \d+|alpn \S+|"
    r"ca-file \S+|crt \S+|sni \S+|resolvers \S+|resolve-prefer \S+|init-addr \S+|observe \S+|"
    r"on-(?:error|marked-\w+) \S+)(?= |$)"
)


@dataclass
class LocalConfig:
    """A configuration as this machine can serve it.

    `ports` are those of its listeners, each with whether it speaks TLS.
    """

    kind: str
    text: str
    ports: dict[int, bool] = field(default_factory=dict)


class Machine:
    """What configurations find here; each name of a server leads to a backend of its own."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        files = Authority(folder).sign("any.example")
        self.cert, self.key = files.cert, files.key
        self.both = folder / "both.pem"
        self.both.write_bytes(files.cert.read_bytes() + files.key.read_bytes())
        self._named: dict[str, int] = {}
        self.told = [free_port() for _ in range(40)]
        servers = "".join(
            f'server {{ listen 127.0.0.1:{port}; location / {{ return 200 "{port} $request_uri"; }}'
            " }\n"
            for port in self.told
        )
        backends.start([nginx_with(servers, "told", folder, self.told[0])])

    def backend(self, name: str) -> int:
        return self._named.setdefault(name, self.told[len(self._named) % len(self.told)])

    def server(self, section: str, address: str) -> str:
        return f"127.0.0.1:{self.backend(section)}"

    def upstream(self, block: re.Match[str]) -> str:
        return f"upstream {block[1]} {{ server {self.server(block[1], '')}; }}"

    def haproxy(self, text: str) -> LocalConfig:
        site, section = LocalConfig("haproxy", ""), ""
        text = re.sub(LEFT_OUT["haproxy"], "", text)
        text = re.sub(r"(?m)^((?:listen|frontend)\s+\S+)\s+(\S*:\d+)\s*$", r"\1\n    bind \2", text)
        for line in text.splitlines():
            words = line.split()
            if re.match(r"(?:global|defaults|frontend|backend|listen|peers|mailers)\b", line):
                section = line.strip()
            elif words[:1] == ["bind"]:
                port = free_port()
                rest = re.sub(
                    r"(crt|ca-file|crl-file) \S+", rf"\1 {self.both}", " ".join(words[2:])
                )
                rest = re.sub(r"\b(?:accept-proxy|transparent|v4v6|interface \S+)", "", rest)
                site.ports[port] = "ssl" in rest.split()
                line = f"    bind 127.0.0.1:{port} {rest}"
            elif words[:1] == ["server"] and not section.startswith(("peers", "mailers")):
                rest = AFTER_ADDRESS.sub("", " " + " ".join(words[3:]))
                line = f"    server {words[1]} {self.server(section, words[2])}{rest}"
                line = "" if "backup" in words else line
            site.text += f"{line}\n"
        return site

    def nginx(self, text: str, root: Path) -> LocalConfig:
        ports: dict[str, int] = {}
        site = LocalConfig("nginx", "")

        def listen(match: re.Match[str]) -> str:
            address, *rest = match[1].split()
            if address.startswith("["):
                return ""
            name = address.rpartition(":")[2]
            port = ports.setdefault(name if name.isdigit() else "80", free_port())
            site.ports[port] = site.ports.get(port, False) or "ssl" in rest
            words = [each for each in rest if each in ("ssl", "default_server")]
            return f"listen {' '.join([f'127.0.0.1:{port}', *words])};"

        def folder(match: re.Match[str]) -> str:
            path = root / re.sub(r"\W", "_", match[2].strip("\"' /"))
            path.mkdir(exist_ok=True)
            for name in ("index.html", "a.css", "50x.html", "404.html"):
                (path / name).write_text(name)
            return f"{match[1]} {path}{'/' * match[2].endswith('/')};"

        text = re.sub(r"(?m)(^|\s)#.*$", r"\1", text)
        text = re.sub(LEFT_OUT["nginx"], "", text)
        text = re.sub(r"\blisten\s+([^;]+);", listen, text)
        text = re.sub(r"\b((?:fastcgi|scgi|uwsgi)_pass)\s+[^;]+;", r"\1 127.0.0.1:9;", text)
        text = re.sub(r"ssl_certificate\s+[^;]+;", f"ssl_certificate {self.cert};", text)
        text = re.sub(r"ssl_certificate_key\s+[^;]+;", f"ssl_certificate_key {self.key};", text)
        text = re.sub(r"\b(root|alias)\s+([^;$]+);", folder, text)
        named = re.findall(r"upstream\s+(\S+)\s*\{", text)
        text = re.sub(r"upstream\s+(\S+)\s*\{[^}]*\}", self.upstream, text)
        text = re.sub(
            r"proxy_pass\s+https?://([^/;\s$]+)",
            lambda match: (
                "proxy_pass http://"
                + (match[1] if match[1] in named else f"127.0.0.1:{self.backend(match[1])}")
            ),
            text,
        )
        inner = re.search(r"\bhttp\s*\{(.*)\}", text, re.DOTALL)
        site.text = text if inner is None else inner[1]
        return site


def asked_of(text: str) -> list[tuple[str, str]]:
    """Hosts and paths that a configuration names, what is near them, and some others."""
    hosts, paths = {"other.example", "www.other.example"}, set(USUAL.split())
    for match in re.finditer(r"(?:hdr\w*\(host\)|server_name)([^;\n{}]+)", text):
        for word in match[1].split():
            host = word.replace("*", "x").strip("~^$\\\"'.")
            if re.fullmatch(r"[\w-]+(?:\.[\w-]+)+|localhost", host):
                hosts.add(host)
    for match in re.finditer(r"(?:path\w*|location|url_\w+)([^;\n{}]+)", text):
        for word in match[1].split():
            path = re.sub(r"[\\^$()|?*+\"']", "", word)
            if re.fullmatch(r"/[\w./-]{0,60}", path) and "/." not in path:
                paths |= {path, path.rstrip("/") or "/", f"{path.rstrip('/')}/sub"}
            elif re.fullmatch(r"\.\w+", path):
                paths.add(f"/x{path}")
    made = [(host, path) for path in sorted(paths) for host in sorted(hosts)[:6]]
    return made[:: len(made) // REQUESTS + 1]


def before_of(port: int, host: str, path: str, *, has_tls: bool) -> str:
    """Where a request ends by the old proxy."""
    context = ssl._create_unverified_context() if has_tls else None
    connection = (
        HTTPConnection("127.0.0.1", port, timeout=9)
        if context is None
        else HTTPSConnection("127.0.0.1", port, timeout=9, context=context)
    )
    with closing(connection):
        try:
            connection.request("GET", path, headers={"Host": host})
            response = connection.getresponse()
            body = response.read().decode("latin-1")
        except OSError, HTTPException:
            return "444"
    if location := response.headers["Location"]:
        site = f"{'https' if has_tls else 'http'}://{host}"
        location = location.replace(f":{port}", "").removeprefix(site)
        return f"{response.status} {location or '/'}"
    if "Statistics Report" in body or "# TYPE haproxy_" in body:
        return "page"
    return body if re.match(r"\d+ /", body) else str(response.status)


def now_of(settings: Settings, listener: ListenerSettings, host: str, path: str) -> str:
    """Where it ends now."""
    pools: Any = {
        name: SimpleNamespace(name=name, cookie_name="", settings=PoolSettings())
        for name in settings.pools
    }
    routes = ListenerPools(
        listener, pools, make_internal_pool=lambda route, _: SimpleNamespace(name="", route=route)
    ).routes
    request = RequestParser().parse(f"GET {path} HTTP/1.1\r\nHost: {host}\r\n\r\n".encode())
    assert request is not None
    is_secure = listener.tls is not None
    route = routes.select_route(request, client=b"127.0.0.1", secure=is_secure)
    if route.login is not None:
        return "401"
    if isinstance(route.action, Redirect):
        site = f"{'https' if is_secure else 'http'}://{host}"
        location = route.action.location(request).decode().removeprefix(site)
        return f"{route.action.status} {location or '/'}"
    if route.pool is None:
        return str(route.action.status)
    seen = route.filters.backend_target(request.target).decode()
    own = getattr(route.files.folder if route.files else route.pool, "route", None)
    if own is not None and own.files is None:
        return "page"
    if own is not None:
        file = Path(f"{own.files}{seen.partition('?')[0]}")
        if (file / "index.html").is_file() and not path.partition("?")[0].endswith("/"):
            return f"301 {path}/"
        if own.ending and Path(f"{file}{own.ending}").is_file():
            return "200"
        if file.is_file() or (file / "index.html").is_file() or own.fallback:
            return "200"
        if route.files is None:
            return "404"
    return f"{settings.pools[route.pool.name].backends[0].address.port} {seen}"


def compared(site: LocalConfig, text: str, config: Path) -> Iterator[tuple[str, ...]]:
    """Each request that could be compared, with where it has ended and ends now."""
    found = convert(config, directory=config.parent, has_files=True)
    for name, content in found.files.items():
        (config.parent / name).write_text(content)
    settings = parse(found.text, directory=config.parent)
    listeners = {each.bind.port: each for each in settings.listeners}
    for port, has_tls in site.ports.items():
        listener = listeners.get(port)
        if listener is not None and listener.protocol != "http":
            continue
        for host, path in asked_of(text):
            before = before_of(port, host, path, has_tls=has_tls)
            now = "404" if listener is None else now_of(settings, listener, host, path)
            # nginx says 500 where a `rewrite` leaves nothing of the path.
            if before not in ("429", "500") and (
                before != "page" or now == "page"
            ):  # One path leads there.
                yield host, path, before, now
    yield ("", *found.notes.lines())


def _are_alike(before: str, now: str) -> bool:
    before = re.sub(r"(://[^/]+)$", r"\1/", before)
    are_errors = before[0] in "45" and now[0] in "45" and len(before) == len(now) == 3
    return are_errors or before == now


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.peers.beside.published")
    parser.add_argument("folder", type=Path)
    totals: Counter[tuple[str, str]] = Counter()
    with tempfile.TemporaryDirectory() as name:
        machine = Machine(Path(name))
        for file in sorted(parser.parse_args().folder.rglob("*.c*f*")):
            folder = Path(name) / f"{len(list(Path(name).iterdir()))}"
            folder.mkdir()
            text = file.read_text(errors="replace")
            is_haproxy = file.suffix == ".cfg"
            site = machine.haproxy(text) if is_haproxy else machine.nginx(text, folder)
            port = next(iter(site.ports), 0)
            if not port:
                continue
            if is_haproxy:
                config = folder / "haproxy.cfg"
                config.write_text(site.text)
                old = Backend("old", [tool("haproxy"), "-db", "-f", str(config)], folder, port)
            else:
                old = nginx_with(f"{site.text}\n", "old", folder, port)
                config = folder / "old" / "nginx.conf"
            try:
                backends.start([old])
            except Exception as error:
                totals[site.kind, "not started"] += 1
                why = [each for each in str(error).splitlines() if re.search("emerg|ALERT", each)]
                print(f"{file.name}: not started: {''.join(why[:1])[-120:]}")
                continue
            try:
                *requests, (_, *notes) = compared(site, text, config)
            except UnreadableError as error:
                requests, notes = [], [str(error)]
            old.kill()
            others = [each for each in requests if not _are_alike(*each[2:])]
            outcome = "alike" if requests and not others else "noted" if notes else "in silence"
            totals[site.kind, outcome] += 1
            totals[site.kind, "requests"] += len(requests)
            print(f"{file.name}: {len(requests)} requests, {len(others)} end elsewhere: {outcome}")
            for each in others[:SHOWN]:
                print("   ", *each)
    for kind in ("haproxy", "nginx"):
        print(kind, {what: count for (own, what), count in totals.items() if own == kind})


if __name__ == "__main__":
    try:
        main()
    finally:
        for child in Child.started:
            child.kill()
