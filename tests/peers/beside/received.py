"""Compares the connections that servers receive from HAProxy or Squid, and from an imported file.

The servers record where each connection arrives, its PROXY header, its TLS and its request. That
covers health checks, logins, and the passwords for parent proxies. An import that fails `--strict`
may differ in any way; all others must cause the same connections and statuses.
"""

import random
import re
import selectors
import socket
import threading
import time
import tomllib
from base64 import b64encode
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from http.client import parse_headers
from pathlib import Path
from unittest.mock import patch

from meshlb.foreign_syntax.source import SourceKind, UnreadableError
from meshlb.migration.convert import Conversion, convert_text
from tests.fakes.certificates import Authority
from tests.peers.beside.access.comparison import ask, renamed
from tests.peers.beside.access.haproxy import TIMEOUTS, HAProxyAccess
from tests.peers.beside.access.samples import Request
from tests.peers.beside.words import FIXED_SALT
from tests.peers.harness import backends
from tests.peers.harness.backends import Backend, tool
from tests.peers.harness.child import PATIENCE_S
from tests.peers.harness.mesh import Node
from tests.peers.harness.ports import free_port
from tests.peers.twins.compiled.configurations import as_toml

BATCH = 60
PASSWORDS = ("secret", "se cret", "$WORD", "${WORD}", "a#b", "a\\b", "a%41", "aA", "é")
"""The passwords that clients try."""
WRITTEN_PASSWORDS = (
    *("secret", "secret", '"se cret"', r"se\ cret", "'$WORD'", r'"\${WORD}"', '"a#b"', r"a\#b"),
    *('"${NO_WORD-secret}"', '"a$NO_WORD"', "$WORD", r"a\\b", r"'a\b'", r"a\x41", r"\xc3\xa9"),
)
SERVER_WORDS = (
    *("ssl verify none", "ssl verify none", "check-ssl verify none", "no-check-ssl"),
    *("send-proxy", "send-proxy-v2", "check-send-proxy", "port %health%", "port %traffic%"),
    *("addr %host%", "addr %other%", "sni str(app.example)", "check-sni probe.example"),
)
CONNECT_WORDS = (
    *("default", "default", "ssl", "send-proxy", "linger", "port %health%", "port %health%"),
    *("addr %host%", "addr %other%", "sni probe.example"),
)
SEND_WORDS = ("meth GET", "meth HEAD", "uri /up?a=b", "hdr Host probe.example", "hdr X-Key k")
HTTPCHK_WORDS = ("", "/health", "GET /health", r"HEAD /health HTTP/1.1\r\nHost:\ old.example")
PARENT_WORDS = (
    *("login=ann:secret", "login=ann:se%20cret", "login=a%6en:a%2541", "login=ann:a:b"),
    *("login=ann:a=b", "login=ann:a#b", 'login=ann:"a"', "login=ann:%c3%a9", "login=ann:%e9"),
    *("login=ann:a+b", "login=ann:a%%b", "login=ann:a%zz", "login=PASS", "login=*:a", ""),
)
SQUID_SETTINGS = """
pid_filename none
access_log none
cache_log /dev/null
cache deny all
pinger_enable off
netdb_filename none
visible_hostname proxy.example
"""

type Connection = frozenset[tuple[str, str]]
"""What a server has seen, by name. Whatever is absent has no entry."""
ADDED_TO_PROBES = ("host", "sni")
"""A probe of meshlb has these even if HAProxy's check had none."""


def _some(chance: random.Random, words: Sequence[str], most: int) -> str:
    by_keyword = {each.split()[0]: each for each in chance.sample(words, chance.randint(0, most))}
    return " ".join(by_keyword.values())


def haproxy_file(chance: random.Random) -> str:
    """Return a file with one checked server, and perhaps a login."""
    kind = chance.choice(("http", "http", "http", "tcp"))
    lines = ["option tcp-check" if kind == "tcp" else "option httpchk"]
    if kind == "http":
        lines[0] += f" {chance.choice(HTTPCHK_WORDS)}"
    if chance.random() < 0.5:
        lines.append(f"{kind}-check connect {_some(chance, CONNECT_WORDS, 3)}")
    if kind == "tcp":
        lines += [r'tcp-check send "PING /a b\r\n\r\n"', "tcp-check expect string OK"]
    elif "HTTP/" not in lines[0] and (words := _some(chance, SEND_WORDS, 3)):
        lines.append(f"http-check send {words}")
    lines.append(f"default-server inter 1m {_some(chance, SERVER_WORDS, 1)}")
    path = chance.choice(("", "", "/path"))
    lines.append(f"server s %host%:%traffic%{path} check {_some(chance, SERVER_WORDS, 3)}")
    if chance.random() < 0.25:
        lines.append("http-request auth unless { http_auth(staff%port%) }")
        lines += chance.choice(([], ["http-request del-header Authorization"]))
        password = chance.choice(WRITTEN_PASSWORDS)
        lines += ["userlist staff%port%", f"user ann insecure-password {password}"]
    start = f"listen web%port%\n  mode http\n  bind 127.0.0.1:%port%\n  {TIMEOUTS}"
    return "\n  ".join([start, "timeout check 1m", *lines]) + "\n"


def squid_file(chance: random.Random) -> str:
    """Return a file with two parents, which may have the same name but for punctuation."""
    lines = ["http_port 127.0.0.1:%port%"]
    for site, mark in zip("ab", chance.sample("-_+", 2), strict=True):
        name = f"parent{mark}%port%"
        address = chance.choice(("%host% parent %traffic%", "%other% parent %traffic%"))
        login = chance.choice(PARENT_WORDS)
        lines += [
            f"acl {site}%port% dstdomain -n {site}%port%.example",
            f"cache_peer {address} 0 no-query no-digest name={name} {login}",
            f"cache_peer_access {name} allow {site}%port%",
            f"never_direct allow {site}%port%",
            f"http_access allow {site}%port%",
        ]
    return "\n".join(lines) + "\n"


def _requests(text: str, port: int, network: str) -> list[Request]:
    def login(password: str) -> str:
        return f"Authorization: Basic {b64encode(f'ann:{password}'.encode()).decode()}"

    if text.startswith("http_port"):
        return [
            Request(f"http://{host}/client", fields=(f"Host: {host}", *fields))
            for host in (f"a{port}.example", f"b{port}.example")
            for fields in ((), (f"Proxy-{login('own')}",))
        ]
    passwords = PASSWORDS if "userlist" in text else PASSWORDS[:1]
    # Each attempt has its own address, because a node slows down a client that guesses passwords.
    return [
        Request("/client", f"{network}.{10 + at}", fields=("Host: x.example", login(password)))
        for at, password in enumerate(passwords)
    ]


class Recorder:
    """Servers that accept a PROXY header and TLS if they get them, and answer anything with 200."""

    def __init__(self, folder: Path) -> None:
        self.ports = {"traffic": free_port(), "health": free_port()}
        self.seen: defaultdict[str, set[Connection]] = defaultdict(set)
        """The connections by the network of their server, such as `127.9.1`."""
        self._tls = Authority(folder).sign("app").server_context()
        self._tls.sni_callback = lambda sock, name, _: setattr(sock, "sni", name)

    @contextmanager
    def listening(self, networks: Sequence[str]) -> Iterator[None]:
        """Serve both ports at the first two addresses of each network."""
        is_done = threading.Event()

        def accept() -> None:
            while not is_done.is_set():
                for key, _ in selector.select(0.1):
                    arguments = key.data.accept()[0], seen
                    threading.Thread(target=self._record, args=arguments, daemon=True).start()

        seen = self.seen = defaultdict(set)
        with ExitStack() as stack, selectors.DefaultSelector() as selector:
            for host in (f"{network}.{last}" for network in networks for last in (1, 2)):
                for port in self.ports.values():
                    server = stack.enter_context(socket.create_server((host, port)))
                    selector.register(server, selectors.EVENT_READ, server)
            (thread := threading.Thread(target=accept)).start()
            try:
                yield
            finally:
                is_done.set()
                thread.join()

    def _record(self, sock: socket.socket, seen: dict[str, set[Connection]]) -> None:
        host, port = sock.getsockname()
        facts = {"address": host, "port": str(port)}
        with ExitStack() as stack, suppress(OSError):
            stack.enter_context(sock).settimeout(PATIENCE_S)
            start = sock.recv(4, socket.MSG_PEEK | socket.MSG_WAITALL)
            if start == b"PROX":
                facts["proxy"] = "v1"
                sock.makefile("rb", buffering=0).readline()
            elif start == b"\r\n\r\n":
                facts["proxy"] = "v2"
                if length := int.from_bytes(sock.recv(16)[14:]):
                    sock.recv(length)
            if sock.recv(1, socket.MSG_PEEK) == b"\x16":
                sock = stack.enter_context(self._tls.wrap_socket(sock, server_side=True))
                facts |= {"tls": "yes", "sni": getattr(sock, "sni", None) or ""}
            stream = stack.enter_context(sock.makefile("rb"))
            if not (request := stream.readline().decode().rpartition(" ")[0]):
                return
            fields = parse_headers(stream)
            for name in ("host", "x-key", "authorization", "proxy-authorization"):
                facts[name] = fields.get(name, "")
            facts["request"] = request
            seen[host.rpartition(".")[0]].add(frozenset(it for it in facts.items() if it[1]))
            sock.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\nConnection: close\r\n\r\n")


def _is_probe(connection: Connection) -> bool:
    return not dict(connection)["request"].endswith("/client")


class ReceivedComparison:
    """Compares generated files of HAProxy or Squid, and keeps `counts` of the outcomes."""

    def __init__(
        self, kind: SourceKind, folder: Path, edit: Callable[[str], str] = lambda text: text
    ) -> None:
        """`edit` changes what is imported, so that a test can plant a fault."""
        self.counts = Counter[str]()
        self.sample = haproxy_file if kind is SourceKind.HAPROXY else squid_file
        self._kind = kind
        self._folder = folder
        self._edit = edit
        self._recorder = Recorder(folder)
        self._ports: list[int] = []
        self._node = Node("node", folder / "node")

    def differences(self, samples: Sequence[str]) -> Iterator[str]:
        """Yield a description of each file that passes `--strict`, and yet differs."""
        self.counts["configurations"] += len(samples)
        self._ports += [free_port() for _ in samples[len(self._ports) : BATCH]]
        batch: dict[int, tuple[str, Conversion]] = {}
        for sample in samples:
            port = self._ports[len(batch)]
            text = self._text(sample, port)
            if (imported := self._import(text, port)) and not imported.notes.has_losses:
                batch[port] = text, imported
            if len(batch) == BATCH:
                yield from self._compare(batch)
                batch = {}
        if batch:
            yield from self._compare(batch)

    def _network(self, port: int) -> str:
        return f"127.9.{self._ports.index(port)}"

    def _text(self, sample: str, port: int) -> str:
        network = self._network(port)
        values = {"port": port, "host": f"{network}.1", "other": f"{network}.2"}
        values |= self._recorder.ports
        return re.sub(f"%({'|'.join(values)})%", lambda name: str(values[name[1]]), sample)

    @patch("bcrypt.gensalt", lambda _: FIXED_SALT)
    def _import(self, text: str, port: int) -> Conversion | None:
        folder = self._node.folder / str(port)
        folder.mkdir(parents=True, exist_ok=True)
        try:
            found = convert_text(
                self._edit(text),
                "old",
                self._kind,
                directory=folder,
                secrets=folder,
                has_files=True,
            )
        except UnreadableError:
            return None
        for name, content in found.files.items():
            (folder / name).write_text(content)
        return found

    def _compare(self, batch: dict[int, tuple[str, Conversion]]) -> Iterator[str]:
        texts = {port: text for port, (text, _) in batch.items()}
        networks = [*map(self._network, batch)]
        with self._recorder.listening(networks):
            backends.start([old := self._old_proxy(texts)])
            before = self._observe(texts)
            old.kill()
        with self._recorder.listening(networks):
            self._start_node({port: imported for port, (_, imported) in batch.items()})
            now = self._observe(texts)
            self._node.kill()
        for port, text in texts.items():
            (old_statuses, old_seen), (statuses, seen) = before[port], now[port]
            self.counts.update(compared=1, connections=len(old_seen))
            had = {name for each in filter(_is_probe, old_seen) for name, _ in each}
            added = {*ADDED_TO_PROBES} - had
            seen = {
                frozenset(it for it in each if not (_is_probe(each) and it[0] in added))
                for each in seen
            }
            if (old_statuses, old_seen) != (statuses, seen):
                was, is_now = (
                    [sorted(it) for it in each] for each in (old_seen - seen, seen - old_seen)
                )
                yield f"{text}before: {old_statuses} {was}\nnow:    {statuses} {is_now}\n"

    def _observe(self, texts: dict[int, str]) -> dict[int, tuple[list[str], set[Connection]]]:
        """Send the requests, and return the statuses and connections of each file."""
        seen = {port: self._recorder.seen[self._network(port)] for port in texts}
        deadline = time.monotonic() + PATIENCE_S
        while self._kind is SourceKind.HAPROXY and not all(seen.values()):
            if time.monotonic() > deadline:
                break  # A missing probe is a difference.
            time.sleep(0.1)
        statuses = {}
        for port, text in texts.items():
            statuses[port] = [ask(port, it) for it in _requests(text, port, self._network(port))]
        return {port: (statuses[port], seen[port].copy()) for port in texts}

    def _old_proxy(self, texts: dict[int, str]) -> Backend:
        last_port = [*texts][-1]
        if self._kind is SourceKind.HAPROXY:
            # The interval also limits a handshake, so it is long; the first checks start at once.
            settings = "  ssl-server-verify none\n  max-spread-checks 100ms\n"
            return HAProxyAccess().start([settings, *texts.values()], last_port, self._folder)
        (config := self._folder / "squid.conf").write_text("".join(texts.values()) + SQUID_SETTINGS)
        command = [tool("squid"), "-N", "-n", f"beside{last_port}", "-f", str(config)]
        return Backend("old", command, self._folder, last_port)

    def _start_node(self, imports: dict[int, Conversion]) -> None:
        listeners, pools = [], {}
        for port, each in imports.items():
            document = tomllib.loads(each.text)
            pools |= document.get("pool", {})
            listeners += renamed(
                document["listener"], {name: f"{port}/{name}" for name in each.files}
            )
        admin = f'[admin]\nbind = "127.0.0.1:{self._node.admin_port}"\n'
        tables = as_toml({"listener": listeners, "pool": pools})
        self._node.config.write_text(f"[node]\nworkers = 0\nephemeral = true\n{admin}{tables}")
        self._node.start_and_wait()
