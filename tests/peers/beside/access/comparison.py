"""Sends the same requests to an old proxy, and to a node with its imported configuration.

What the old proxy refuses, the node must refuse, whatever the notes say. Any other difference needs
a note. Each configuration has its own port, so one start of each program serves a whole batch.

One known exception is counted separately. Routes normalise the host, path and query, where the old
proxy may compare what was sent. So a node may serve `//%6fpen/x` to a client that got only
`/open/x` before.
"""

import random
import re
import socket
import tomllib
from base64 import b64encode
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from hashlib import sha1
from pathlib import Path
from typing import Any, Protocol

from meshlb.foreign_syntax.source import SourceKind, UnreadableError
from meshlb.migration.convert import Conversion, convert_text
from meshlb.migration.haproxy.edits import MERGED_SLASHES_ADVICE
from tests.peers.beside.access.samples import (
    OFFICE,
    Line,
    Request,
    Sample,
    all_lines,
    requests_for,
    without,
)
from tests.peers.beside.trial import other_names
from tests.peers.harness import backends
from tests.peers.harness.backends import Backend, nginx_with
from tests.peers.harness.child import PATIENCE_S
from tests.peers.harness.mesh import Node
from tests.peers.harness.ports import free_port
from tests.peers.twins.compiled.configurations import as_toml

BATCH = 100
LET_IN, RESPELT, SILENT = "let in", "respelt", "differs without a note"

_HASH = "{SHA}" + b64encode(sha1(b"secret").digest()).decode()
FILES = {
    "staff": f"ann:{_HASH}\nbo:{_HASH}\n",
    "admins": f"ann:{_HASH}\n",
    "office.conf": f"allow {OFFICE};\ndeny all;\n",
    "office.lst": f"{OFFICE}\n",
    "paths.lst": "/admin/\n/api/x\n",
    "paths.map": "/admin/ bad\n/open/ good\n",
    **{
        f"www/{folder}{name}": f"file /{folder}{name}"
        for folder in ("", "admin/", "admin/open/", "api/", "open/")
        for name in ("index.html", "x", "x.php")
    },
}
"""The files below `%folder%`. Below `%lost%`, only the old proxy finds them."""

SERVERS = {
    **{
        name: f'add_header X-Backend "{name} $request_uri"; return 200;'
        for name in ("app", "other")
    },
    "login": 'if ($cookie_key = "") { return 401; } '
    'set $asked "$cookie_key $http_x_group$arg_group$http_x_path"; '
    'if ($asked ~ "^bad /?admin") { return 403; } return 200;',
}
"""The backends, whose addresses are `%app%` and so on."""


class AccessDialect(Protocol):
    """Composes and runs the configurations of one proxy."""

    kind: SourceKind

    def compose(self, chance: random.Random) -> tuple[Line, ...]:
        """Return a configuration that is also valid without any lines that are not needed."""

    def text(self, lines: Sequence[Line]) -> str:
        """Return the file. `%port%` is its port, and makes its names unique."""

    def start(self, texts: Sequence[str], port: int, folder: Path) -> Backend:
        """Return one process for several files."""


@dataclass(frozen=True)
class Finding:
    """A request that violates the property."""

    fault: str
    lines: tuple[Line, ...]
    request: Request
    before: str
    now: str
    notes: tuple[str, ...]


class Comparison:
    """Compares samples of one dialect, and keeps `counts` of the outcomes."""

    def __init__(
        self, dialect: AccessDialect, folder: Path, edit: Callable[[str], str] = lambda text: text
    ) -> None:
        """`edit` changes what is imported, so that a test can plant a fault."""
        self.dialect = dialect
        self.counts: Counter[str] = Counter()
        self._folder = folder
        self._edit = edit
        self._ports: list[int] = []
        self._node = Node("node", folder / "node")
        self._node.folder.mkdir()
        for name, text in FILES.items():
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            (folder / name).write_text(text)
        ports = {name: free_port() for name in SERVERS}
        self._addresses = {name: f"127.0.0.1:{port}" for name, port in ports.items()}
        servers = (f"server {{ listen {self._addresses[it]}; {SERVERS[it]} }}" for it in SERVERS)
        backends.start([nginx_with("\n".join(servers), "backends", folder, ports["login"])])

    def sample(self, chance: random.Random) -> Sample:
        lines = self.dialect.compose(chance)
        return Sample(lines, requests_for(self.dialect.text(lines), chance))

    def findings(self, samples: Sequence[Sample]) -> Iterator[Finding | None]:
        """Yield the worst finding of each sample."""
        for begin in range(0, len(samples), BATCH):
            yield from self._compare_batch(samples[begin : begin + BATCH])

    def _compare_batch(self, samples: Sequence[Sample]) -> Iterator[Finding | None]:
        self._ports += [free_port() for _ in samples[len(self._ports) :]]
        batch = dict(zip(self._ports, samples, strict=False))
        texts = [self._text(each, port, lost=self._folder) for port, each in batch.items()]
        old = self.dialect.start(texts, [*batch][-1], self._folder)
        old.log.unlink(missing_ok=True)
        backends.start([old])
        before = {port: _old_responses(port, each) for port, each in batch.items()}
        old.kill()
        imports = {port: self._import(each, port) for port, each in batch.items()}
        self._start_node({port: each for port, each in imports.items() if each})
        for port, sample in batch.items():
            now = [ask(port, each) if imports[port] else "closed" for each in sample.requests]
            yield self._judge(sample, imports[port], before[port], now)
        assert self._node.is_running or not any(imports.values()), self._node.output()
        self._node.kill()

    def _text(self, sample: Sample, port: int, *, lost: Path) -> str:
        text = self.dialect.text(sample.lines)
        values = {**self._addresses, "port": port, "folder": self._folder, "lost": lost}
        for name, value in values.items():
            text = text.replace(f"%{name}%", str(value))
        return text

    def _import(self, sample: Sample, port: int) -> Conversion | None:
        """Return the imported configuration, or None if the import refuses the file."""
        folder = self._node.folder / str(port) / "new"
        folder.mkdir(parents=True, exist_ok=True)
        text = self._edit(self._text(sample, port, lost=self._folder / "lost"))
        name, kind = str(folder / "old"), self.dialect.kind
        try:
            found = convert_text(text, name, kind, directory=folder, secrets=folder, has_files=True)
        except Exception as error:
            if isinstance(error, UnreadableError):
                return None
            error.add_note(text)
            raise
        for name, content in found.files.items():
            (folder / name).write_text(content)
        return found

    def _start_node(self, imports: dict[int, Conversion]) -> None:
        """Start a node with the listeners of all imports, which share pools that are equal."""
        node, listeners, pools = self._node, [], {}
        for port, each in imports.items():
            document = tomllib.loads(each.text)
            names = {name: f"{port}/new/{name}" for name in each.files}
            for name, pool in document.get("pool", {}).items():
                pool["health"] = {"interval": "10m", "timeout": "1m"}
                names[name] = pools.setdefault(repr(pool), (f"p{len(pools)}", pool))[0]
            for listener in document["listener"]:
                listeners.append(renamed(listener, names) | {"name": f"l{len(listeners)}"})
        if not listeners:
            return
        tables = as_toml({"listener": listeners, "pool": dict(pools.values())})
        admin = f'[admin]\nbind = "127.0.0.1:{node.admin_port}"\n'
        node.config.write_text(f"[node]\nworkers = 0\nephemeral = true\n{admin}{tables}")
        node.start_and_wait()

    def _judge(
        self,
        sample: Sample,
        imported: Conversion | None,
        before: dict[Request, str],
        now: list[str],
    ) -> Finding | None:
        lines = imported.notes.lines() if imported else ["old: not imported"]
        # The note on slashes explains no difference in who gets in.
        notes = tuple(line.partition(":")[2] for line in lines if MERGED_SLASHES_ADVICE not in line)
        refusals = ("closed", "401", "403", "410", "302 /login")
        if re.search("internal;|return 404", self.dialect.text(sample.lines)):
            refusals += ("404",)  # Otherwise it is about a missing file.
        self.counts.update(configurations=1, noted=bool(notes), closed="CLOSED NOW" in str(notes))
        self.counts["not imported"] += imported is None
        found: dict[str, Finding] = {}
        for request, new in zip(sample.requests, now, strict=True):
            old = before[request]
            self.counts["requests"] += 1
            self.counts["refused"] += old.startswith(refusals)
            self.counts["served"] += old[0] == "2"
            self.counts["still served"] += old[0] == new[0] == "2"
            self.counts["forwarded"] += old.startswith("200 app")
            self.counts["forwarded now"] += new.startswith("200 app")
            is_alike = old == new or (old[0] not in "23" and new[0] not in "23")
            if old.startswith(refusals) and new[0] == "2":
                fault = RESPELT if before[request.normalised()][0] == "2" else LET_IN
            elif new.startswith(refusals) and any(
                before[other].startswith(refusals) for other in _other_names(request)
            ):
                continue  # A closed page is closed under its other names too.
            elif not (is_alike or notes or request.is_borderline):
                fault = SILENT
            else:
                continue
            self.counts[fault] += 1
            found.setdefault(fault, Finding(fault, sample.lines, request, old, new, notes))
        return found.get(LET_IN) or found.get(SILENT)

    def shrunk(self, findings: Sequence[Finding]) -> list[Finding]:
        """Return the findings without the lines that they do not need."""
        done = []
        while findings:
            singles = [
                (each, {line})
                for each in findings
                for line in all_lines(each.lines)
                if not line.is_needed
            ]
            spare: dict[Finding, set[Line]] = {}
            growing = []
            for each, removed, _ in self._persisting(singles):
                spare[each] = spare.get(each, set()) | removed
                growing.append((each, spare[each]))
            smaller = {each: found for each, _, found in self._persisting(growing)}
            done += [each for each in findings if each not in smaller]
            findings = [*smaller.values()]
        return done

    def _persisting(
        self, removals: Sequence[tuple[Finding, set[Line]]]
    ) -> Iterator[tuple[Finding, set[Line], Finding]]:
        """Yield each removal of lines that leaves the fault, with the new finding."""
        samples = [Sample(without(it.lines, lines), (it.request,)) for it, lines in removals]
        for (each, lines), found in zip(removals, self.findings(samples), strict=True):
            if found and found.fault == each.fault:
                yield each, lines, found

    def describe(self, finding: Finding) -> str:
        title = f"{finding.fault}: {finding.request}: {finding.before}, now {finding.now}"
        text = self.dialect.text(finding.lines).replace("_%port%", "")
        return "\n    ".join([title, *text.splitlines(), *(f"# {it}" for it in finding.notes)])

    def summary(self) -> str:
        counts = self.counts
        return (
            f"{counts['configurations']} configurations, {counts['noted']} with notes, "
            f"{counts['closed']} with a closed place, {counts['not imported']} not imported; "
            f"{counts['requests']} requests\n"
            f"    let in: {counts[LET_IN]} of {counts['refused']} that were refused\n"
            f"    let in as another spelling of a request that was served: {counts[RESPELT]}\n"
            f"    still served: {counts['still served'] / max(counts['served'], 1):.1%} "
            f"of {counts['served']}\n"
            f"    different without a note: {counts[SILENT]}"
        )


def renamed(value: Any, names: dict[str, str], key: str = "") -> Any:
    """Return a listener's option with new names for its pools and files."""
    if isinstance(value, dict):
        return {name: renamed(each, names, name) for name, each in value.items()}
    if isinstance(value, list):
        return [renamed(each, names, key) for each in value]
    return names.get(value, value) if key.endswith(("pool", "_file")) else value


def _old_responses(port: int, sample: Sample) -> dict[Request, str]:
    requests = {*sample.requests, *(each.normalised() for each in sample.requests)}
    requests.update(other for each in sample.requests for other in _other_names(each))
    return {each: ask(port, each) for each in requests}


def _other_names(request: Request) -> Iterator[Request]:
    path, mark, query = request.target.partition("?")
    for method, other in other_names(request.method, path):
        yield replace(request, method=method, target=other + mark + query)


def ask(port: int, request: Request) -> str:
    """Return the status, and the backend, file or redirect; or "closed" without a response."""
    head = [f"{request.method} {request.target} HTTP/1.1", *request.fields, "Connection: close"]
    response = b""
    with socket.socket() as client, suppress(ConnectionResetError, BrokenPipeError):
        client.settimeout(PATIENCE_S)
        client.bind((request.client, 0))
        client.connect(("127.0.0.1", port))
        client.sendall("\r\n".join([*head, "", ""]).encode())
        while chunk := client.recv(65_536):
            response += chunk
    text = response.decode("latin-1")
    origin = re.search(r"(?im)^(?:x-backend: |location: (?:http://[^/]*)?|(?=file /))(.*)", text)
    return f"{text[9:12]} {origin[1] if origin else ''}".strip() or "closed"
