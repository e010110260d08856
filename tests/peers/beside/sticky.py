"""Do users of a published configuration stick as well at a real node as at the old proxy?

`python -m tests.peers.beside.sticky FILE…` takes `*.cfg` for HAProxy and `*.conf` for nginx. Users
visit all ports and paths in random order. Two places are together if every user always gets the
same machine at both. The places that are together at the old proxy must be so at meshlb, unless the
import says `NOT STICKY`. In 21 public configurations with sticky sessions, users kept their
machines as well as at the old proxy.
"""

import random
import re
import ssl
import sys
import tempfile
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing
from http.client import HTTPConnection, HTTPException
from itertools import combinations_with_replacement, product
from pathlib import Path

from meshlb.migration.convert import convert
from meshlb.migration.notes import NOT_STICKY
from tests.peers.beside.published import LocalConfig, Machine, asked_of
from tests.peers.harness import backends
from tests.peers.harness.backends import Backend, nginx_with, tool
from tests.peers.harness.child import PYTHON, Child
from tests.peers.harness.ports import free_port

USERS = 12
VISITS = 3
PLACES_MAX = 4
"""The most hosts and paths that are visited at one port."""

ELSEWHERE = (
    r"(?m)^(?:peers|resolvers|mailers|program|ring)\b.*\n(?:[ \t].*\n|\n)*"
    r"|^\s*(?:source|dispatch|server-template|default-server|errorfile|external-check|zero-warning)\b.*$"
    r"| (?:peers|addr|source|track) [\w.:/-]+|\b(?:proxy|grpc)_pass\s+(?:grpcs?:|https?://\$|\$)[^;]*;"
)
"""The parts of a file that would reach beyond this machine's loopback, or need its files."""

Place = tuple[int, str, str]


class Farm(Machine):
    """Gives each host of a configuration a loopback address, and each of its ports a free one."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self.servers: set[str] = set()
        self._hosts: dict[str, int] = {}
        self._ports: dict[str, int] = defaultdict(free_port)

    def server(self, section: str, address: str) -> str:
        host, _, port = address.partition(":")
        number = self._hosts.setdefault(host, len(self._hosts) + 1)
        self.servers.add(found := f"127.0.9.{number}:{self._ports[port]}")
        return found

    def upstream(self, block: re.Match[str]) -> str:
        return re.sub(
            r"(?<=[\s{;]server)\s+([^\s;{]+)", lambda m: f" {self.server('', m[1])}", block[0]
        )

    def application(self, text: str, folder: Path) -> Backend:
        """Return servers that name themselves, and set the cookies that `text` expects of them."""
        found = re.findall(
            r"cookie\s+(\w+).*(?:prefix|rewrite)|(?:cook(?:ie)?\(|cookie_)(\w+)", text
        )
        names, port = sorted({"".join(each) for each in found}), free_port()
        maps = "".join(f'map $cookie_{n} $new_{n} {{ "" {n}=$request_id; }}' for n in names)
        lines = [f"listen {each};" for each in (f"127.0.0.1:{port}", *self.servers)]
        lines += [f"add_header Set-Cookie $new_{name};" for name in names]
        http = f'{maps} server {{ {" ".join(lines)} return 200 "$server_addr:$server_port"; }}'
        return nginx_with(http, "application", folder, port)


def visit(site: LocalConfig, place: Place, user: int, jar: dict[str, str]) -> str:
    """Return the server that answers a user; empty if none does."""
    port, host, path = place
    keys = re.findall(r"(?:url_param[\s(]+|urlp\(|\$arg_)(\w+)", site.text)
    path += "?" * bool(keys) + "&".join(f"{key}=u{user}" for key in keys)
    fields = {"Host": host, "Cookie": "; ".join(map("=".join, jar.items()))}
    with closing(HTTPConnection("127.0.0.1", port, 20, (f"127.1.{user}.{user}", 0))) as connection:
        try:
            connection.connect()
            if site.ports[port]:
                connection.sock = ssl._create_unverified_context().wrap_socket(connection.sock)
            connection.request("GET", path, headers=fields)
            response = connection.getresponse()
            body = response.read().decode("latin-1")
        except OSError, HTTPException:
            return ""
    for line in response.headers.get_all("Set-Cookie", ()):
        name, _, jar_value = line.partition(";")[0].partition("=")
        jar[name] = jar_value
    return body if body.startswith("127.0.9.") else ""


def together(site: LocalConfig, places: Sequence[Place]) -> set[tuple[Place, Place]]:
    """Return the pairs of places with several servers at which each user has one machine."""
    users = range(1, USERS + 1)
    jars: dict[int, dict[str, str]] = defaultdict(dict)
    seen: dict[tuple[Place, int], set[str]] = defaultdict(set)
    visits = [*product(places, users)] * VISITS
    random.Random(1).shuffle(visits)
    for place, user in visits:
        seen[place, user].add(visit(site, place, user, jars[user]))
    sticky = {
        place: [min(seen[place, user]) for user in users]
        for place in places
        if all(len(seen[place, user]) == 1 and "" not in seen[place, user] for user in users)
    }
    hosts = {place: [each.partition(":")[0] for each in at] for place, at in sticky.items()}
    return {
        (one, two)
        for one, two in combinations_with_replacement(sticky, 2)
        if len({*sticky[one]}) > 1
        and (sticky[one] == sticky[two] or (hosts[one] == hosts[two] and len({*hosts[one]}) > 1))
    }


def compare(file: Path, farm: Farm, edit: Callable[[str], str] = lambda text: text) -> str:
    """Return the outcome for one file; `edit` changes the imported one."""
    folder = Path(tempfile.mkdtemp(dir=farm.folder))
    text = re.sub(ELSEWHERE, "", file.read_text(errors="replace"))
    farm.servers.clear()
    site = farm.haproxy(text) if file.suffix == ".cfg" else farm.nginx(text, folder)
    port, config = next(iter(site.ports), 0), folder / "haproxy.cfg"
    if site.kind == "haproxy":
        config.write_text(site.text)
        old = Backend("old", [tool("haproxy"), "-db", "-f", str(config)], folder, port)
    else:
        old, config = nginx_with(f"{site.text}\n", "old", folder, port), folder / "old/nginx.conf"
    if not port:
        return "not started: it has no listener"
    with ExitStack() as stack:
        for each in (farm.application(text, folder), old):
            stack.callback(each.kill)
            try:
                backends.start([each])
            except AssertionError:
                return f"not started: {re.findall('(?:ALERT|emerg).*', each.output())[:1]}"
        # The hosts and paths that the file names come first.
        asked = sorted(asked_of(text), key=lambda each: [part not in text for part in each[::-1]])
        places = []
        for at in site.ports:
            served = [(at, *each) for each in asked if visit(site, (at, *each), USERS + 1, {})]
            places += served[:PLACES_MAX]
        if not (before := together(site, places)):
            return "not sticky at the old proxy"
        old.kill()
        found = convert(config, directory=folder)
        own = (
            f'[node]\nworkers = 0\ndata_dir = "state"\n[admin]\nbind = "127.0.0.1:{free_port()}"\n'
        )
        (folder / "node.toml").write_text(own + edit(found.text))
        argv = [PYTHON, "-m", "meshlb", "run", str(folder / "node.toml")]
        node = Backend("node", argv, folder, min(before)[0][0])
        stack.callback(node.kill)
        backends.start([node])
        lost = before - together(site, places)
    if not lost:
        return f"alike: {len(before)} pairs of places"
    is_said = NOT_STICKY in next(found.notes.lines(), "")
    return f"{'announced' if is_said else 'in silence'}: {len(lost)} of {len(before)}, {min(lost)}"


def main() -> None:
    totals = Counter[str]()
    with tempfile.TemporaryDirectory() as folder:
        try:
            farm = Farm(Path(folder))
            for file in map(Path, sys.argv[1:]):
                print(f"{file.name}: {(outcome := compare(file, farm))}", flush=True)
                totals[outcome.partition(":")[0]] += 1
        finally:
            for child in Child.started:
                child.kill()
    print(dict(totals))
    sys.exit(totals["in silence"] > 0)


if __name__ == "__main__":
    main()
