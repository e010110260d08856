"""Compares what a backend receives through an old proxy, and through a node with its imported file.

The files edit headers and rewrite paths. A header may differ only if a note names that header, and
the target only if a note names a rewrite.
"""

import random
import re
from collections.abc import Sequence
from pathlib import Path

from meshlb.foreign_syntax.source import SourceKind
from meshlb.migration.convert import Conversion
from meshlb.migration.haproxy.edits import MERGED_SLASHES_ADVICE
from tests.peers.beside.access.comparison import SILENT, AccessDialect, Comparison, Finding
from tests.peers.beside.access.haproxy import TIMEOUTS, HAProxyAccess
from tests.peers.beside.access.samples import Line, Request, Sample
from tests.peers.harness import backends
from tests.peers.harness.ports import free_port

NAMES = ("X-Role", "X-Role", "Via", "Forwarded-User", "X-Forwarded-Proto")
VALUES = ("http", "https", "%[src]")
HOST_EDITS = ("set-header Host %[req.hdr(host)]", "set-header Host inner")
REWRITES = (
    *(rf"replace-path {old} {new}" for old in ("^/a/(.*)", "/a/(.*)") for new in (r"/\1", r"/b\1")),
    r"replace-path ^/a(/.*)$ \1",
    r"replace-path (.*) /b\1",
    r"replace-path ^/a/x$ /b",
    *(f"set-path {path}" for path in ("/b", "/b%[path]")),
    *(
        f"set-path %[path,regsub({old},{new})]"
        for old in ("^/a/", "^/a/", "^/a", "^/a/?", "/a/")
        for new in ("/", "/b", "/b/")
    ),
)
TESTS = ("path_beg /a/", "path_beg /b", "path_end x", "method POST", "hdr(%s) -m found")
NGINX_LOCATIONS = ("/", "/a/", "/a/", "/a", "/b/", "= /a/x", "~ ^/a/(.*)", "~ x$")
NGINX_VALUES = ('""', "http", "$scheme", "$remote_addr", "$http_via", "$proxy_host", "$set")
NGINX_REWRITES = tuple(
    f"rewrite {old} {new}{flag};"
    for old in ("^/a/(.*)", "/a/(.*)", "^/a(/.*)$", "^/a/?(.*)$", "^/a(.*)", "^/(.*)")
    for new in ("/$1", "/$1", "/b/$1", "/a/$1", "/b", "/$1?", "/b?p=$1")
    for flag in (" break", " break", " break", " last", "")
)
NGINX_PATHS = ("/", "/a/", "/b", "/b/")
NGINX_VARIABLES = ("$request_uri", "/b$request_uri", "$uri", "/b$uri", "/$1", "/$set")
TARGETS = ("/a/x", "/a/y?q=1", "/b/a/x", "/ax", "/b/y", "/c")
SENT = tuple(f"{name}: own" for name in dict.fromkeys(NAMES[:-1]))
REQUESTS = tuple(
    Request(target, method=method, fields=("Host: x.example:8080", *fields))
    for target in TARGETS
    for method, fields in (("GET", ()), ("GET", SENT), ("POST", SENT))
)
ECHO = """listen echo
  mode http
  bind 127.0.0.1:{port}
  http-request return hdr X-Backend "target: %[url]\\\\r\\\\n%[req.hdrs,json]"
"""
_is_irrelevant = re.compile(
    f"{re.escape(MERGED_SLASHES_ADVICE)}|redirects keep|client's query"
).search
"""Finds the notes that explain no other path or header."""


def _rule(chance: random.Random, name: str) -> Line:
    """Return an edit of the header `name`, of Host or of the path, perhaps with a condition."""
    spelling = chance.choice((name, name, name.lower()))
    value = chance.choice(VALUES)
    # A node always sends X-Forwarded-Proto, so a list in that header cannot be compared.
    add = "set" if name == "X-Forwarded-Proto" else "add"
    edits = (
        *(f"{verb}-header {spelling} {value}" for verb in ("set", add)),
        f"del-header {spelling}",
        chance.choice(HOST_EDITS),
        chance.choice(REWRITES),
    )
    (edit,) = chance.choices(edits, (4, 2, 3, 1, 3))
    test = chance.choice(TESTS).replace("%s", name)
    condition = chance.choice(("", "", "", f" if {{ {test} }}", f" unless {{ {test} }}"))
    return Line(f"http-request {edit}{condition}")


def _haproxy_lines(chance: random.Random, name: str) -> tuple[Line, ...]:
    sections = (
        "frontend web_%port%\n  bind 127.0.0.1:%port%\n  default_backend app_%port%",
        "backend app_%port%\n  server s %echo%",
    )
    lines = [Line(f"defaults\n  mode http\n  {TIMEOUTS}", (), is_needed=True)]
    for section in sections:
        rules = tuple(_rule(chance, name) for _ in range(chance.randint(0, 3)))
        lines.append(Line(section, rules, is_needed=True))
    return tuple(lines)


def _nginx_edits(chance: random.Random, name: str) -> list[Line]:
    """Return the edits of one block. A block with any `proxy_set_header` inherits no others."""
    kinds = (
        [f"proxy_set_header {name} {value};" for value in NGINX_VALUES],
        [f"proxy_set_header Host {value};" for value in ("$http_host", "$proxy_host", "inner")],
        [f"set $set {value};" for value in ("b", "c")],
    )
    return [Line(chance.choice(kind)) for kind in kinds if chance.random() < 0.3]


def _nginx_location(chance: random.Random, match: str, name: str) -> Line:
    block = _nginx_edits(chance, name)
    block += map(Line, chance.sample(NGINX_REWRITES, chance.choice((0, 0, 1, 1, 2))))
    if match == "/a/" and chance.random() < 0.3:
        block.append(_nginx_location(chance, "/a/y", name))
    host = chance.choice(("%echo%", "%echo%", "$echo"))
    # In a regex location, nginx accepts a path only together with a variable.
    paths = NGINX_PATHS if "$" in host or "~" not in match else ("",)
    path = chance.choice(chance.choice((("",), paths, NGINX_VARIABLES)))
    query = chance.choice(("", "$is_args$args")) if "$" in path and "request" not in path else ""
    block.append(Line(f"proxy_pass http://{host}{path}{query};", is_needed=True))
    return Line(f"location {match}", tuple(block))


def _nginx_lines(chance: random.Random, name: str) -> tuple[Line, ...]:
    start = Line("listen 127.0.0.1:%port%; set $echo %echo%; set $set a;", is_needed=True)
    matches = dict.fromkeys(chance.sample(NGINX_LOCATIONS, chance.randint(1, 2)))
    locations = [_nginx_location(chance, match, name) for match in matches]
    return (Line("server", (start, *_nginx_edits(chance, name), *locations), is_needed=True),)


def _received(response: str, lines: str) -> dict[str, set[str]]:
    """Return the target and the values of the edited headers, as the backend has reported them."""
    received = {}
    text = re.sub(r"(?:\\?/)+", "/", response)  # Routes merge slashes, and `json` escapes them.
    for name in ("target", "host", *map(str.lower, NAMES)):
        values = re.findall(rf"(?i)(?:^200 |\\n){name}: ([^\\]*)", text)
        received[name] = {each for value in values for each in value.split(", ")}
        if name != "via" and f"add-header {name}" in lines.lower():
            # On purpose, clients cannot add values of their own to such a header.
            received[name].discard("own")
    if not received["x-forwarded-proto"]:
        received["x-forwarded-proto"] = {"http"}  # A node always sends it.
    return received


class EditComparison(Comparison):
    """Draws header edits and path rewrites, and compares the requests that the backend receives."""

    def __init__(self, dialect: AccessDialect, folder: Path) -> None:
        super().__init__(dialect, folder)
        port = free_port()
        (folder / "echo").mkdir()
        backends.start([HAProxyAccess().start([ECHO.format(port=port)], port, folder / "echo")])
        self._addresses["echo"] = f"127.0.0.1:{port}"

    def sample(self, chance: random.Random) -> Sample:
        compose = _nginx_lines if self.dialect.kind is SourceKind.NGINX else _haproxy_lines
        return Sample(compose(chance, chance.choice(NAMES)), REQUESTS)

    def _judge(
        self,
        sample: Sample,
        imported: Conversion | None,
        before: dict[Request, str],
        now: Sequence[str],
    ) -> Finding | None:
        if imported is None:  # Shrinking has removed the last location.
            assert "proxy_pass" not in self.dialect.text(sample.lines)
            return None
        notes = tuple(text for _, text in imported.notes.each() if not _is_irrelevant(text))
        noted = "\n".join(notes).lower()
        text = self.dialect.text(sample.lines)
        self.counts.update(configurations=1, noted=bool(notes))
        has_query_note = "client's query" in "".join(imported.notes.lines())
        if re.search("to other locations|proxy_pass .*route lost", noted):
            return None  # Another location than in nginx may make the edits.
        for request, response in zip(sample.requests, now, strict=True):
            if not response.startswith("200") and "CLOSED NOW" in str(notes):
                continue
            if not before[request].startswith("200") and self.dialect.kind is SourceKind.NGINX:
                continue  # No location matched, or the rewrites made a loop or an invalid path.
            self.counts["requests"] += before[request].startswith("200 target")
            old = _received(before[request], text)
            if has_query_note and "?" not in str(old["target"]):
                response = re.sub(r"\?.*?(?=\\r)", "", response, count=1)
            new = _received(response, text)
            for name in old:
                subject = "-path |rewrite |proxy_pass " if name == "target" else f"header {name}"
                if old[name] != new[name] and not re.search(subject, noted):
                    old_text = f"{name} {old[name]}"
                    return Finding(SILENT, sample.lines, request, old_text, str(new[name]), notes)
        return None

    def summary(self) -> str:
        return ", ".join(f"{count} {name}" for name, count in self.counts.items())
