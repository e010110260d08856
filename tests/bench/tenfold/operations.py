"""The rows for operators: the admin API and the commands. A command's own CPU time is included."""

from tests.bench.tenfold import values
from tests.bench.tenfold.lab import (
    HAPROXY_DEFAULTS,
    MESHLB,
    Lab,
    Rows,
    Server,
    ask_each,
    lines,
    pool,
)
from tests.bench.tenfold.requests import BY_HEADER
from tests.peers.harness.backends import require, tool
from tests.peers.harness.child import PYTHON

rows = Rows()

SITE_OF_HAPROXY = "backend p@\n server s1 127.0.0.1:9"


def with_sites(lab: Lab, size: int, *, nodes: int = 1) -> Server:
    """Start nodes with a route and a pool for each site. Checks are rare, and add no noise."""
    site = pool(lab.origin(), f'{BY_HEADER}\nhealth.interval = "10m"', name="p@")
    routes = lines('[[listener.routes]]\nhost = "s@.test"\npool = "p@"', size)
    return lab.meshlb(routes, lines(site, size), nodes=nodes)


def sites_of_haproxy(size: int) -> str:
    rules = lines(" use_backend p@ if { hdr(host) -i s@.test }", size)
    return f"frontend web\n bind PORT\n{rules}{lines(SITE_OF_HAPROXY, size)}"


def with_pins(lab: Lab, size: int) -> Server:
    server = lab.meshlb('pool = "app"', pool(lab.origin(), BY_HEADER))
    ask_each(server.port, (("/", {"X-Key": f"user-{number}"}) for number in range(size)))
    return server


# The admin API


@rows.add("pools in /metrics", 100)
def metrics(lab: Lab, size: int) -> None:
    server = with_sites(lab, size)
    exporter = "frontend metrics\n bind PORT\n http-request use-service prometheus-exporter\n"
    peer = lab.haproxy(exporter + lines(SITE_OF_HAPROXY, size))
    for asked, port in ((server, server.node.admin_port), (peer, peer.port)):
        with lab.measuring(asked):
            assert b'"p0"' in ask_each(port, [("/metrics", {})] * 3)


def _api_row(path: str) -> None:
    @rows.add(f"pools in {path}", 100)
    def ask(lab: Lab, size: int) -> None:
        server = with_sites(lab, size)
        with lab.measuring(server):
            ask_each(server.node.admin_port, [(path, {})] * 3)


for _path in ("/v1/status", "/v1/pools", "/v1/traffic"):
    _api_row(_path)


# Commands


def _command_row(*words: str) -> None:
    @rows.add(f"pools in `meshlb {words[0]}`", 100)
    def run(lab: Lab, size: int) -> None:
        server = with_sites(lab, size)
        with lab.measuring(server):
            lab.command(server, *words)


for _words in (["pools"], ["top"], ["reload"], ["explain", "--url", "http://s0.test/"]):
    _command_row(*_words)


@rows.add("sites in `meshlb check`", 100)
def check(lab: Lab, size: int) -> None:
    require("haproxy")
    node = with_sites(lab, size).node
    node.kill()
    with lab.measuring(Server(MESHLB, 0, [])):
        lab.run(PYTHON, "-m", "meshlb", "check", node.config)
    old = lab.folder / "old.cfg"
    old.write_text(HAPROXY_DEFAULTS + sites_of_haproxy(size).replace("PORT", ":8080"))
    with lab.measuring(Server("HAProxy", 0, [])):
        lab.run(tool("haproxy"), "-c", "-f", old)


@rows.add("sites in `meshlb import`", 100)
def importing(lab: Lab, size: int) -> None:
    old = lab.folder / "old.cfg"
    old.write_text(HAPROXY_DEFAULTS + sites_of_haproxy(size).replace("PORT", ":8080"))
    with lab.measuring(Server(MESHLB, 0, [])):
        assert f"s{size - 1}.test" in lab.run(PYTHON, "-m", "meshlb", "import", old)


@rows.add("sites in a push to three nodes", 100)
def push(lab: Lab, size: int) -> None:
    server = with_sites(lab, 1, nodes=3)
    # Move what differs between the nodes into their own files, and leave an empty common one.
    common = '[node]\nown_file = "own.toml"\n'
    for node in server.children:
        node.config.copy(node.folder / "own.toml", preserve_metadata=True)
        node.config.write_text(common)
        assert node.ask("/v1/reload", method="POST")[0] == 200
    site = (
        '[pool.new@]\nbackend = [{ name = "s1", address = "127.0.0.1:9" }]\nhealth.interval = "10m"'
    )
    (pushed := lab.folder / "pushed.toml").write_text(common + lines(site, size))
    with lab.measuring(server):
        lab.command(server, "push", pushed)


@rows.add("pins in `meshlb pins`", 1_000)
def pins(lab: Lab, size: int) -> None:
    server = with_pins(lab, size)
    with lab.measuring(server):
        lab.command(server, "pins", "--limit", 1_000)


def _back_up(lab: Lab, server: Server, command: str = "backup") -> None:
    lab.command(server, command, lab.folder / "backup", "--key-file", lab.folder / "key")


@rows.add("pins in a backup", 1_000)
def backup_of_pins(lab: Lab, size: int) -> None:
    server = with_pins(lab, size)
    with lab.measuring(server):
        _back_up(lab, server)


@rows.add("values in a backup", 2_000)
def backup_of_values(lab: Lab, size: int) -> None:
    server, peer = lab.meshlb(), lab.redis()
    with values.client_of(server) as client, values.client_of(peer) as peer_client:
        for each in (client, peer_client):
            values.send(each, values.strings(size))
        with lab.measuring(peer):
            peer_client.save()
    with lab.measuring(server):
        _back_up(lab, server)


@rows.add("values in a restore", 2_000)
def restore(lab: Lab, size: int) -> None:
    source, target = lab.meshlb(), lab.meshlb()
    with values.client_of(source) as client:
        values.send(client, values.strings(size))
    _back_up(lab, source)
    with lab.measuring(target):
        _back_up(lab, target, "restore")
    with values.client_of(target) as client:
        assert client.dbsize() == size
