"""Configurations that chance has written, asked of the old proxy and of what they are imported as.

Owns the comparison. `haproxy` and `nginx` write the configurations, each of which is for a port of
its own, so that one process of the old proxy serves many.
"""

import contextlib
import http.client
import itertools
import random
import re
from base64 import b64encode
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Protocol

from meshlb.config import Settings, parse
from meshlb.config.schema import PoolSettings
from meshlb.core.protocols.http.request import RequestParser
from meshlb.foreign_syntax.source import SourceKind, UnreadableError
from meshlb.migration.convert import convert_text
from meshlb.migration.haproxy.edits import MERGED_SLASHES_ADVICE
from meshlb.migration.notes import Notes
from meshlb.proxy.actions.redirect import Redirect
from meshlb.proxy.routing.route_matching import RouteTable
from meshlb.proxy.routing.routes_from_settings import ListenerPools
from tests.peers.harness import backends
from tests.peers.harness.backends import Backend, nginx_with
from tests.peers.harness.ports import free_port

BACKENDS = 6
"""Each answers with its name and the path that it sees."""

CLIENTS = ("127.0.0.1", "127.0.0.2", "127.1.0.1")
"""Addresses of this machine, for configurations with rules by address."""

PATTERNS = {"paths": "/a/ /b", "endings": ".c .d"}
"""Files of patterns, which configurations name below `%folder%`; each has a line for one."""

_slashes = re.compile("(?<!:)//+")
"""As `proxy_pass` with a URI has some; backends take them for one."""

NOWHERE = ("404", "405", "503")
"""What nginx and HAProxy say where nobody has closed anything, and nobody answers."""


@dataclass(frozen=True)
class Rule:
    """A line of a configuration; `answer` is how the answers begin that requests get by it.

    Several ways have `|` between them.
    """

    line: str
    answer: str = "none"


@dataclass(frozen=True)
class Sample:
    """A configuration: some lines, and what is asked of it, each a method, a host and a path."""

    rules: tuple[Rule, ...]
    asked: tuple[tuple[str, str, str], ...]
    clients: tuple[str, ...] = ("127.0.0.1",)
    """Who asks: addresses, perhaps each with the name of a user and `@` in front."""


class Dialect(Protocol):
    """How one proxy is written and started."""

    kind: SourceKind

    def sample(self, chance: random.Random) -> Sample:
        """A configuration."""

    def is_whole(self, sample: Sample) -> bool:
        """Whether the proxy starts with it, though it is a part of another one."""

    def text(self, sample: Sample, port: int, told: Sequence[int]) -> tuple[str, int]:
        """The file for it, and in which line its first rule is."""

    def start(self, texts: Sequence[str], port: int, folder: Path) -> Backend:
        """The process for the files of several samples."""


@dataclass(frozen=True)
class Difference:
    """A request that ends elsewhere now, and no note names the line by which it does."""

    sample: Sample
    request: tuple[str, str, str]
    before: str
    now: str
    notes: tuple[str, ...] = ()
    client: str = "127.0.0.1"

    @property
    def fault(self) -> str:
        """What kind it is: the first one is the worst."""
        kinds = (
            (self.before[0] in "45" and self.now[0] == "b", "open now"),
            (self.before[0] == self.now[0] == "b", "another backend"),
            (self.before[0] == "3", "another redirection"),
            (self.now[0] in "45" and self.before[0] == "b", "closed now"),
        )
        return next((name for holds, name in kinds if holds), "another answer")

    def __str__(self) -> str:
        lines = [f"    {rule.line}" for rule in self.sample.rules]
        notes = [f"    {note}" for note in self.notes]
        asked = f"{self.client}: {' '.join(self.request)}"
        return "\n".join([f"{self.fault}: {asked}: {self.before}, now {self.now}", *lines, *notes])


class Trial:
    """Runs samples of one dialect; the backends stay, the old proxy is started for each batch."""

    def __init__(
        self, dialect: Dialect, folder: Path, edit: Callable[[str], str] = lambda text: text
    ) -> None:
        """`edit` changes what is imported, so that a test can see a difference."""
        self.dialect = dialect
        self.edit = edit
        self.folder = folder
        self.told = [free_port() for _ in range(BACKENDS)]
        self.compared = 0
        self.requests = 0
        self.batches = 0
        (folder / "users").write_text("ann:{PLAIN}x\n")
        for name, patterns in PATTERNS.items():
            (folder / name).write_text("".join(f"{each}\n" for each in patterns.split()))
        servers = "".join(
            f"server {{ listen 127.0.0.1:{port}; location / "
            f'{{ return 200 "b{number} $request_uri"; }} }}\n'
            for number, port in enumerate(self.told)
        )
        backends.start([nginx_with(servers, "told", folder, self.told[0])])

    def differences(self, samples: Sequence[Sample]) -> Iterator[Difference]:
        """What ends elsewhere without a word."""
        if not samples:
            return
        self.batches += 1
        folder = self.folder / f"batch-{self.batches}"
        folder.mkdir()
        ports = [free_port() for _ in samples]
        texts = []
        for each, port in zip(samples, ports, strict=True):
            text, first = self.dialect.text(each, port, self.told)
            texts.append((text.replace("%folder%", str(self.folder)), first))
        old = self.dialect.start([text for text, _ in texts], ports[0], folder)
        backends.start([old])
        for sample, port, (text, first) in zip(samples, ports, texts, strict=True):
            yield from self._of_one(sample, port, text, first)
        old.kill()

    def _of_one(self, sample: Sample, port: int, text: str, first: int) -> Iterator[Difference]:
        try:
            found = convert_text(
                self.edit(text),
                "old",
                self.dialect.kind,
                directory=self.folder,
                secrets=self.folder,
                has_files=True,
            )
        except UnreadableError as error:
            if "nothing in it that meshlb can serve" in str(error):
                return
            raise AssertionError(f"{error}\n{text}") from error
        for name, users in found.files.items():
            (self.folder / name).write_text(users)
        settings = parse(found.text, directory=self.folder)
        place = f"127.0.0.1:{port}"
        listener = next(each for each in settings.listeners if str(each.bind) == place)
        pools: Any = {
            name: SimpleNamespace(name=name, cookie_name="", settings=PoolSettings())
            for name in settings.pools
        }
        routes = ListenerPools(listener, pools).routes
        self.compared += 1
        with contextlib.ExitStack() as stack:
            connections = {
                client: stack.enter_context(
                    contextlib.closing(
                        http.client.HTTPConnection(
                            "127.0.0.1", port, source_address=(client.rpartition("@")[2], 0)
                        )
                    )
                )
                for client in sample.clients
            }
            open_to_all = set()
            for request, client in itertools.product(sample.asked, connections):
                self.requests += 1
                user, _, address = client.rpartition("@")
                before = before_of(connections[client], request, user)
                now = self._now(settings, routes, request, client)
                is_refused = before[0] in "45" and before not in NOWHERE
                if not user and not is_refused:
                    open_to_all.add((request, address))
                elif before[0] in "45" and (request, address) in open_to_all:
                    continue  # Nobody has to say who he is.
                forms = itertools.product(("(a|b)", "[ab]"), "ab")
                said = (f"{text} {PATTERNS['paths']}".replace(*form) for form in forms)
                if any(f"{request[2]}/" in each for each in said) and not is_refused:
                    continue  # A route for `/a/` takes `/a` too.
                if not _are_alike(before, now, request[2], text) and not _follows_closed_name(
                    connections[client], request, user, now, text
                ):
                    notes = tuple(found.notes.lines())
                    difference = Difference(sample, request, before, now, notes, client)
                    if not is_named(difference, found.notes, first):
                        yield difference

    def _now(
        self, settings: Settings, routes: RouteTable, asked: tuple[str, str, str], client: str
    ) -> str:
        """Where a request ends now."""
        method, host, path = asked
        head = f"{method} {path} HTTP/1.1\r\nHost: {host}\r\n\r\n"
        request = RequestParser().parse(head.encode())
        assert request is not None
        user, _, address = client.rpartition("@")
        route = routes.select_route(request, client=address.encode(), secure=False)
        if route.login is not None:
            users = Path(str(route.login.key)).read_text().splitlines()
            if user not in {line.partition(":")[0] for line in users}:
                return "401"
        if isinstance(route.action, Redirect):
            return f"{route.action.status} {route.action.location(request).decode()}"
        if route.pool is None:
            return str(route.action.status)
        backend = settings.pools[route.pool.name].backends[0]
        number = self.told.index(backend.address.port)
        return f"b{number} {route.filters.backend_target(request.target).decode()}"

    def smallest(self, difference: Difference) -> Difference:
        """One of the same kind, by as few lines as it needs."""
        while True:
            rules = difference.sample.rules
            parts = [
                replace(
                    difference.sample, rules=rules[:n] + rules[n + 1 :], asked=(difference.request,)
                )
                for n in range(len(rules))
            ]
            parts = [each for each in parts if self.dialect.is_whole(each)]
            found = list(self.differences(parts))
            found = [each for each in found if each.fault == difference.fault]
            if not found:
                return difference
            difference = found[0]


def before_of(old: http.client.HTTPConnection, asked: tuple[str, str, str], user: str) -> str:
    """Where a request ends by the old proxy."""
    method, host, path = asked
    old.putrequest(method, path, skip_host=True, skip_accept_encoding=True)
    old.putheader("Host", host)
    if user:
        old.putheader("Authorization", f"Basic {b64encode(f'{user}:secret'.encode()).decode()}")
    old.endheaders()
    try:
        response = old.getresponse()
        body = response.read().decode()
    except http.client.RemoteDisconnected:
        old.close()
        return "444"
    if response.status == 200:
        return body
    location = response.headers["Location"]
    if location is None:
        return str(response.status)
    return f"{response.status} {location.removeprefix(f'http://{host}:{old.port}')}"


def other_names(method: str, path: str) -> Iterator[tuple[str, str]]:
    """Yield the methods and paths that some backends take for these."""
    paths = {path, path.removesuffix("/") or "/", re.sub(r"(?i)(\.php)/.*", r"\1", path)}
    methods = {method, "GET" if method == "HEAD" else method}
    names = itertools.product(sorted(methods), sorted({*paths, *map(str.lower, paths)}))
    return (name for name in names if name != (method, path))


def _follows_closed_name(
    old: http.client.HTTPConnection, asked: tuple[str, str, str], user: str, now: str, text: str
) -> bool:
    """Whether a request now ends as it did under another name, which the old proxy has closed."""
    method, host, path = asked
    names = [*other_names(method, path)]
    for written in set(re.findall(r"/[\w/.]*[A-Z][\w/.]*", text)):  # As the rules spell it.
        if (start := path.lower().find(written.lower())) >= 0:
            spelled = path[:start] + written + path[start + len(written) :]
            names += [(method, spelled), *other_names(method, spelled)]
    for other_method, other_path in names:
        other = other_method, host, other_path
        before = before_of(old, other, user)
        if now[0] in "45" and before[0] in "45":
            return True
        if before_of(old, other, "") == "401" and before.split()[0] == now.split()[0]:
            return True
    return False


def _are_alike(before: str, now: str, path: str, text: str) -> bool:
    """Whether it is the same for users, as routes have it.

    What is closed is so with any error. Patterns of routes are for capitals too, which matters
    where they open by that what was closed on purpose; those may be in the path or in the `text`.
    """
    beginning = path[: path.find("/", 1) + 2]
    has_capitals = path != path.lower() or text.count(beginning) < text.lower().count(beginning)
    if before[0] in "45":
        return now[0] in "45" or (has_capitals and (before in NOWHERE or now[0] == "3"))
    return _slashes.sub("/", before) == _slashes.sub("/", now) or has_capitals


def is_named(difference: Difference, notes: Notes, first: int) -> bool:
    """Whether people are told of it: by a note on a line that has answered, or does so now."""
    answers = [difference.before]
    if difference.fault != "open now" or difference.before in NOWHERE:
        answers.append(difference.now)
    is_door = difference.fault == "open now" and difference.before not in NOWHERE
    lines = notes.warnings() if is_door else notes.lines()
    told: set[int] = set()
    for line in lines:
        if MERGED_SLASHES_ADVICE in line:
            continue  # It explains no other difference.
        match = re.match(r"[^:]+:([\d, ]+)[: ]", line)
        assert match is not None, line
        told.update(map(int, match[1].split(",")))
    return any(
        rule.answer != "none"
        and answer.startswith(tuple(rule.answer.split("|")))
        and number in told
        for number, rule in enumerate(difference.sample.rules, first)
        for answer in answers
    )
