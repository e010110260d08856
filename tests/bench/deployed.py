"""CPU µs of a request with the settings that sites are deployed with, the same at all proxies.

    --rows ingress,everything --sessions 100000 --workers 2 --proxies haproxy,meshlb
    --rounds N --seconds N

Clients speak HTTP/2 over TLS, bring a browser's fields and a known session, and ask for another
page each time. `--rows` takes the names in the first column, or a part of them.

With `--sessions`, so many clients take turns, each with its own cookies, key and address. By
default only the rows of `WITH_MANY_SESSIONS` are run then. Each address needs its own connection,
so in the row `source-ip` each request then comes on a new one, without TLS.

With `--workers`, each proxy has so many processes or threads, and may use the core of the load too.
"""

import os
import shutil
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from unittest.mock import patch

from rich.console import Console
from rich.table import Table

from tests.bench import curves, debian_root
from tests.bench.application import BROWSERS, PAGES, Application
from tests.bench.frame import LOAD_CORE, chosen, ending, in_turn, rows_named
from tests.bench.https_load import ANY_SIZE, Clients, Load, clients_of
from tests.bench.option_rows import FORM
from tests.bench.proxies import (
    Start,
    describe_reasons,
    haproxy,
    meshlb,
    nginx,
    python_requests,
    route,
    side_by_side,
)
from tests.bench.usage import Scheduling
from tests.peers.harness.backends import Backend
from tests.peers.harness.collector import collecting

NEEDS_DEBIAN_13 = True
"""All proxies are to use the same OpenSSL; see `debian_root`."""

WARM_UP_S = 0.3

LOG_FLUSH_S = 1.1
"""By then meshlb has written the lines of a round; the rivals hold back at most 64 kB."""


@dataclass(frozen=True, slots=True)
class RowSettings:
    """The settings of a row, and the pages that its clients ask for."""

    sticky: str = "cookie"
    has_log: bool = False
    has_fields: bool = False
    """Backends get a request id and the client's address, and clients get HSTS."""
    backend: str = "plain"
    compresses: bool = False
    buffers: bool = False
    """Clients post a small form, and both bodies are buffered, as nginx does by default."""
    routes: int = 0
    is_behind_proxy: bool = False
    """The client's address is in X-Forwarded-For."""
    authority: Path = Path()
    """With the rule `certificate`, the CA of clients, which are then described to backends."""
    paths: tuple[str, ...] = PAGES.paths
    is_traced: bool = False
    """meshlb samples 1 % of the requests; the rivals trace nothing."""


INGRESS = RowSettings(has_log=True, has_fields=True, routes=20)
EVERYTHING = replace(
    INGRESS,
    sticky="app-cookie",
    backend="tls",
    paths=("/catalogue/{page}", "/search/blue%20shoes/{page}", "/stream/{page}"),
)

ROWS = {
    "bare": RowSettings(),
    "access-log": RowSettings(has_log=True),
    "request-id": RowSettings(has_fields=True),
    "traced": RowSettings(is_traced=True),
    "no-sticky-rule": RowSettings("none"),
    "app-cookie": RowSettings("app-cookie"),
    "header-key": RowSettings("header"),
    "source-ip": RowSettings("source-ip"),
    "forwarded-ip": RowSettings("source-ip", is_behind_proxy=True),
    "escaped-paths": RowSettings(
        routes=20, paths=("/search/blue%20shoes/{page}", "/wiki/K%C3%B6ln/{page}")
    ),
    "chunked": RowSettings(paths=("/stream/{page}",)),
    "compressed": RowSettings(compresses=True, paths=("/html/{page}",)),
    "buffered-form": RowSettings(buffers=True),
    "tls-backend": RowSettings(backend="tls"),
    "h2-backend": RowSettings(backend="h2"),
    "client-certificate": RowSettings("certificate"),
    "ingress": INGRESS,
    "everything": EVERYTHING,
    "everything-plain-backend": replace(EVERYTHING, backend="plain"),
}

WITH_MANY_SESSIONS = "header-key,source-ip,forwarded-ip,ingress,everything"
"""One row for each kind of key, because it takes long to begin so many sessions."""


def as_haproxy(row: RowSettings) -> Start:
    strings = "stick-table type string len 64 size 1m expire 30m\n"
    sticky = {
        "cookie": "cookie LB insert indirect nocache",
        "app-cookie": f"{strings}stick store-response res.cook(JSESSIONID)\n"
        "stick match req.cook(JSESSIONID)",
        "header": f"{strings}stick on req.hdr(x-session)",
        "source-ip": "stick-table type ip size 1m expire 30m\nstick on src",
        "certificate": "stick-table type binary len 20 size 1m expire 30m\nstick on ssl_c_sha1",
        "none": "",
    }
    bind = f"ca-file {row.authority} verify required" * (row.sticky == "certificate")
    lines = ["http-request set-header X-Forwarded-Proto https"]
    if row.is_behind_proxy:
        lines += ["http-request set-src req.hdr_ip(x-forwarded-for) if { src 127.0.0.0/8 }"]
    if row.has_log:
        lines += ["log stdout format raw local0", "option httplog"]
    if row.has_fields:
        lines += [
            "http-request set-header X-Request-ID %[uuid]",
            "http-request set-header X-Real-IP %[src]",
            "http-response set-header Strict-Transport-Security max-age=31536000",
        ]
    if bind:
        lines += [
            "http-request set-header X-Client-Verify %[ssl_c_verify]",
            "http-request set-header X-Client-Subject %[ssl_c_s_dn(,0,rfc2253)]",
            "http-request set-header Client-Cert :%[ssl_c_der,base64]:",
        ]
    if row.compresses:
        lines += ["compression algo gzip", "compression type text/html"]
    if row.buffers:
        lines += ["option http-buffer-request"]
    lines += [f"use_backend app if {{ path_beg /team-{n}/ }}" for n in range(row.routes)]
    server = {"plain": "", "tls": "ssl verify none", "h2": "proto h2"}[row.backend]
    return partial(
        haproxy, frontend="\n".join(lines), sticky=sticky[row.sticky], server=server, bind=bind
    )


NGINX_LOG = """
    log_format json escape=json '{"at":"$time_iso8601","client":"$remote_addr","status":$status,'
        '"request":"$request","ms":$request_time,"bytes":$body_bytes_sent,'
        '"backend":"$upstream_addr"}';
"""


def as_nginx(row: RowSettings) -> Start:
    key = {
        "cookie": "$cookie_lb",
        "app-cookie": "$cookie_jsessionid",
        "header": "$http_x_session",
        "source-ip": "$remote_addr",
        "certificate": "$ssl_client_fingerprint",
        "none": "",
    }[row.sticky]
    forward = {
        "plain": "proxy_pass http://app;",
        "tls": "proxy_pass https://app;",
        "h2": "grpc_pass grpc://app;",  # nginx has no other way to speak HTTP/2 to a backend.
    }[row.backend]
    set_header = "grpc_set_header" if row.backend == "h2" else "proxy_set_header"
    lines = [f"{set_header} X-Forwarded-Proto $scheme;", "proxy_ssl_protocols TLSv1.3;"]
    if row.backend == "h2":
        lines += ["grpc_set_header Host $host; grpc_set_header X-Forwarded-For $remote_addr;"]
    if row.is_behind_proxy:
        lines += ["set_real_ip_from 127.0.0.0/8; real_ip_header X-Forwarded-For;"]
    if row.has_log:
        lines += ["access_log access.log json buffer=64k flush=1s;"]
    if row.has_fields:
        lines += [
            f"{set_header} X-Request-ID $request_id; {set_header} X-Real-IP $remote_addr;",
            "add_header Strict-Transport-Security max-age=31536000;",
        ]
    http = NGINX_LOG
    if row.sticky == "certificate":
        http += f"ssl_client_certificate {row.authority}; ssl_verify_client on;"
        lines += [
            f"{set_header} X-Client-Verify $ssl_client_verify;",
            f"{set_header} X-Client-Subject $ssl_client_s_dn;",
            f"{set_header} Client-Cert $ssl_client_escaped_cert;",
        ]
    if row.compresses:
        lines += ["gzip on; gzip_comp_level 1;"]
    lines += [f"location /team-{n}/ {{ {forward} }}" for n in range(row.routes)]
    sticky = f"hash {key} consistent;" if key else ""
    return partial(nginx, http=http, location="\n".join(lines), sticky=sticky, forward=forward)


def as_meshlb(row: RowSettings) -> Start:
    sticky = {
        "cookie": '{ by = "cookie", name = "LB" }',
        "app-cookie": '{ by = "app-cookie", name = "JSESSIONID" }',
        "header": '{ by = "header", name = "X-Session" }',
        "source-ip": '{ by = "source-ip" }',
        "certificate": '{ by = "certificate" }',
        "none": "",
    }[row.sticky]
    lines = []
    if row.is_behind_proxy:
        lines += ['trusted_proxies = ["127.0.0.0/8"]']
    if row.has_log:
        lines += ['access_log = "access.log"']
    if row.has_fields:
        lines += [
            'headers.set_request = { X-Request-ID = "{request_id}", X-Real-IP = "{client}" }',
            'headers.set_response = { Strict-Transport-Security = "max-age=31536000" }',
        ]
    if row.is_traced:
        lines += ['tracing = { sample = "1%" }']
    in_tls = f', client_ca = "{row.authority}"' * (row.sticky == "certificate")
    if in_tls:
        lines += [
            'headers.set_request = { X-Client-Verify = "{cert_verify}",'
            ' X-Client-Subject = "{cert_subject}", Client-Cert = ":{cert_base64}:" }'
        ]
    if row.compresses:
        lines += ["compress = true"]
    lines += [route(f'path = "/team-{n}"') for n in range(row.routes)]
    pool = {"plain": "", "tls": "tls = { verify = false }", "h2": 'protocol = "h2"'}[row.backend]
    # The rivals probe nothing. On a busy machine, a TLS handshake can outlast the usual timeout.
    pool += '\nhealth = { timeout = "1m" }'
    if row.buffers:
        pool += "\nbuffer_requests = true\nbuffer_responses = true"
    return partial(
        meshlb, listener="\n".join(lines), sticky=sticky, pool=pool, has_disk=True, in_tls=in_tls
    )


PROXIES = {"haproxy": as_haproxy, "nginx": as_nginx, "meshlb": as_meshlb}


def load_of(row: RowSettings, sessions: int) -> Load:
    request = replace(PAGES, paths=row.paths)
    if row.buffers:
        request = replace(FORM.request, paths=row.paths)
    if row.compresses:
        fields = {**dict(request.fields), "Accept-Encoding": "gzip"}
        request = replace(request, fields=tuple(fields.items()), answer_bytes=ANY_SIZE)
    if row.is_behind_proxy:
        request = replace(request, own_fields=(("X-Forwarded-For", "{address}"),))
    login = "/login/{page}" if row.sticky == "app-cookie" else ""
    load = replace(BROWSERS, request=request, sessions=sessions, login=login)
    if row.sticky == "certificate":
        return replace(load, keeps_cookies=False, is_certified=True)
    if sessions and row.sticky == "source-ip" and not row.is_behind_proxy:
        return replace(load, addresses=sessions, closes=True, tls=False, http2=False, streams=1)
    return load


@dataclass(frozen=True, slots=True)
class Result:
    """The CPU µs of a request at each proxy, and why meshlb has carried requests in Python."""

    cpu_us: Mapping[str, float]
    reasons: str

    @property
    def ratio(self) -> str:
        rivals = [us for name, us in self.cpu_us.items() if name != "meshlb"]
        has_both = rivals and "meshlb" in self.cpu_us
        return f"{self.cpu_us['meshlb'] / min(rivals):.2f} ×" if has_both else "–"


def bench(
    root: Path,
    rows: str = "",
    sessions: int = 0,
    workers: int = 0,
    proxies: str = "",
    rounds: int = 3,
    seconds: float = 0.7,
) -> None:
    curves.announce(curves.OF_BROWSERS, others="to backends")
    wanted = rows_named(rows or (WITH_MANY_SESSIONS if sessions else ""), ROWS)
    kinds = chosen(proxies, PROXIES)
    if not workers:
        os.sched_setaffinity(0, {LOAD_CORE})
    application = Application.start(root)
    title = f"CPU µs of a request; {sessions or BROWSERS.connections:,} sessions"
    table = Table("row", title=title + f", {workers} workers" * bool(workers), title_justify="left")
    for column in (*kinds, "to the better"):
        table.add_column(column, justify="right")
    table.add_column("carried in Python")
    for number, (name, row) in enumerate(wanted.items(), 1):
        print(f"[{number}/{len(wanted)}] {name} ", end="", flush=True)
        load = load_of(row, sessions)
        with collector_for(row):
            started = start(application, name, row, load, kinds, workers=workers)
            with ending([*started.values()]):
                result = measure(started, row, load, root, rounds=rounds, seconds=seconds)
        shutil.rmtree(root / name, ignore_errors=True)  # Logs are large.
        print(result.ratio, flush=True)
        figures = (f"{us:.1f}" for us in result.cpu_us.values())
        table.add_row(name, *figures, result.ratio, result.reasons)
    Console(width=140).print(table)
    print(debian_root.describe())


@contextmanager
def collector_for(row: RowSettings) -> Iterator[None]:
    """Run a collector for the nodes that start meanwhile, if `row` is traced."""
    if not row.is_traced:
        yield
        return
    with collecting() as collector:
        # Spans are sent within the round that has made them.
        variables = {"OTEL_EXPORTER_OTLP_ENDPOINT": collector.url, "OTEL_BSP_SCHEDULE_DELAY": "900"}
        with patch.dict(os.environ, variables):
            yield
    print(f"({len(collector.spans):,} spans) ", end="")


def start(
    application: Application,
    name: str,
    row: RowSettings,
    load: Load,
    kinds: Mapping[str, Callable[[RowSettings], Start]],
    *,
    workers: int = 0,
) -> dict[str, Backend]:
    """Start the proxies of one row, in a folder of that name."""
    row = replace(row, authority=application.authority)
    return side_by_side(
        application.root / name,
        {kind: configure(row) for kind, configure in kinds.items()},
        application.backends(row.backend),
        files=application.files if load.tls else None,
        http2=load.http2,
        workers=workers,
    )


def measure(
    proxies: Mapping[str, Backend],
    row: RowSettings,
    load: Load,
    root: Path,
    *,
    rounds: int,
    seconds: float,
) -> Result:
    node, requests = proxies.get("meshlb"), Counter[str]()

    def cpu_us(subject: tuple[Backend, Clients]) -> list[float]:
        proxy, clients = subject
        before = Scheduling.of(proxy)
        count = clients.run(seconds).requests
        if (row.has_log or row.is_traced) and proxy is node:
            time.sleep(LOG_FLUSH_S)
        requests[proxy.name] += count
        return [1e6 * (Scheduling.of(proxy) - before).running_s / count]

    with ExitStack() as stack:
        subjects = {
            name: (proxy, stack.enter_context(clients_of(proxy, load, root)))
            for name, proxy in proxies.items()
        }
        for _, clients in subjects.values():
            clients.warm_up(load, min(WARM_UP_S, seconds))
        in_python = python_requests(node) if node else Counter()
        if row.has_log or row.is_traced or load.sessions:
            time.sleep(LOG_FLUSH_S)
        medians = in_turn(rounds, subjects, cpu_us, warm_up=False)
    reasons = (
        describe_reasons(python_requests(node) - in_python, requests["meshlb"]) if node else ""
    )
    return Result({name: us for name, (us,) in medians.items()}, reasons)
