"""Compares what a backend receives through HAProxy, and through a node with the imported file.

The files edit headers and rewrite paths. A header may differ only if a note names that header, and
the target only if a note names a rewrite.
"""

import random
import re
from collections.abc import Sequence
from pathlib import Path

from meshlb.foreign_config.haproxy.routes import MERGED_SLASHES_ADVICE
from meshlb.migration.convert import Conversion
from tests.peers.beside.access.comparison import SILENT, Comparison, Finding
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

    def __init__(self, folder: Path) -> None:
        super().__init__(HAProxyAccess(), folder)
        port = free_port()
        (folder / "echo").mkdir()
        backends.start([self.dialect.start([ECHO.format(port=port)], port, folder / "echo")])
        self._addresses["echo"] = f"127.0.0.1:{port}"

    def sample(self, chance: random.Random) -> Sample:
        name = chance.choice(NAMES)
        sections = (
            "frontend web_%port%\n  bind 127.0.0.1:%port%\n  default_backend app_%port%",
            "backend app_%port%\n  server s %echo%",
        )
        lines = [Line(f"defaults\n  mode http\n  {TIMEOUTS}", (), is_needed=True)]
        for section in sections:
            rules = tuple(_rule(chance, name) for _ in range(chance.randint(0, 3)))
            lines.append(Line(section, rules, is_needed=True))
        return Sample(tuple(lines), REQUESTS)

    def _judge(
        self,
        sample: Sample,
        imported: Conversion | None,
        before: dict[Request, str],
        now: Sequence[str],
    ) -> Finding | None:
        assert imported is not None
        notes = tuple(
            text for _, text, _ in imported.notes.each() if MERGED_SLASHES_ADVICE not in text
        )
        noted = "\n".join(notes).lower()
        text = self.dialect.text(sample.lines)
        self.counts.update(configurations=1, noted=bool(notes))
        for request, response in zip(sample.requests, now, strict=True):
            if not response.startswith("200") and "CLOSED NOW" in str(notes):
                continue
            self.counts["requests"] += before[request].startswith("200 target")
            old = _received(before[request], text)
            new = _received(response, text)
            for name in old:
                subject = "-path " if name == "target" else f"-header {name}"
                if old[name] != new[name] and subject not in noted:
                    old_text = f"{name} {old[name]}"
                    return Finding(SILENT, sample.lines, request, old_text, str(new[name]), notes)
        return None

    def summary(self) -> str:
        return ", ".join(f"{count} {name}" for name, count in self.counts.items())
