"""Starts the files of `docs/examples` at their own addresses, and compares them with the manual.

All machines are network namespaces at one switch, so two sites have no distance between them.
"""

import json
import re
import shlex
import shutil
import tomllib
from collections.abc import Iterator
from contextlib import closing, suppress
from http.client import HTTPConnection, HTTPException, HTTPResponse
from pathlib import Path
from typing import Any

import pytest

from meshlb.config.own_file import merge_own_document
from tests.peers.harness import backends
from tests.peers.harness.child import REPOSITORY, wait_until
from tests.peers.harness.commands import command
from tests.peers.harness.empty_machines import EmptyMachine, flags, run, token_in
from tests.peers.harness.network import Host, Network
from tests.peers.harness.recipes import code, code_blocks, put

PAGE = REPOSITORY / "docs" / "layouts.md"
EXAMPLES = REPOSITORY / "docs" / "examples"

SECTIONS = {
    "three-nodes": "Three nodes",
    "two-and-witness": "Two nodes and a witness",
    "two-sites": "Two sites",
    "behind-a-balancer": "Behind a load balancer",
}
"""The heading on the page for each folder of examples."""

CLIENT = "10.0.9.1"
"""An address in the network of the page's balancer, whose part the client also plays."""

CREDENTIALS = ("secret", "token", "issuer.pem", "ca.pem")
DATA_DIR = {'"/var/lib/meshlb"': '"data"'}
"""Moves a node's data next to its configuration, as `meshlb init --folder` does."""


class Layout:
    """A folder of examples, and its section of the page."""

    def __init__(self, name: str) -> None:
        self.folder, self.heading = EXAMPLES / name, SECTIONS[name]
        after = PAGE.read_text("utf-8").partition(f"\n## {self.heading}\n")[2]
        self.section = after.partition("\n## ")[0]
        self.shared = read(self.folder / "node.toml")
        self.floating: list[str] = self.shared["cluster"].get("addresses", [])
        self.backends: list[dict[str, str]] = self.shared["pool"]["app"]["backend"]
        files = {path.parent.name: read(path) for path in sorted(self.folder.glob("*/*.toml"))}
        self.members = {name: host_of(file["cluster"]["bind"]) for name, file in files.items()}
        """The address of each machine, including a witness."""
        self.nodes = [name for name in self.members if name != "witness"]

    def edits(self, file: str) -> list[dict[str, Any]]:
        """Return the options that the section tells the reader to set in that file."""
        blocks = re.findall(rf"(?s)```toml\n# {re.escape(file)}\n(.*?)```", self.section)
        return [tomllib.loads(block) for block in blocks]

    def initialise(self, first: EmptyMachine, folder: Path) -> None:
        """Run the section's `meshlb init` on that machine, so that it writes into `folder`."""
        line = code(self.heading, "sh", PAGE).replace("\\\n", "").splitlines()[0]
        run(first, *shlex.split(line)[1:], "--folder", str(folder), "--address", first.host.address)

    def install(self, machine: EmptyMachine, credentials: Path) -> None:
        """Give a machine its example files, and the credentials that `init` has made."""
        shutil.copytree(self.folder / machine.node.name, machine.folder)
        config = machine.folder / "node.toml"
        if not config.exists():  # Only a witness has a main file of its own.
            shutil.copy(self.folder / "node.toml", config)
        config.write_text(put(config.read_text("utf-8"), DATA_DIR))
        for name in CREDENTIALS:
            shutil.copy(credentials / name, machine.folder)


def read(path: Path) -> dict[str, Any]:
    return tomllib.loads(path.read_text("utf-8"))


def host_of(address: str) -> str:
    return address.partition(":")[0]


@pytest.fixture
def network() -> Iterator[Network]:
    with Network() as made:
        yield made


def host_at(network: Network, address: str) -> Host:
    """Plug in a host with only this address, which reaches the page's other networks directly."""
    host = network.host()
    host.ip(
        f"address add {address}/24 dev eth0",
        f"address del {host.address}/24 dev eth0",
        f"route add 10.0.0.0/8 dev eth0 src {address}",
    )
    host.address = address
    return host


def start_backends(layout: Layout, network: Network, folder: Path) -> None:
    servers = []
    for backend in layout.backends:
        name = backend["name"]
        address, port = backend["address"].split(":")
        http = backends.NAMED_SERVER.format(folder=folder, host=address, port=port, name=name)
        host = host_at(network, address)
        servers.append(backends.nginx_with(http, name, folder, int(port), host))
    backends.start(servers)


def status_of(machine: EmptyMachine) -> dict[str, Any]:
    """Return the node's status, which is empty while the node does not answer."""
    done = machine.meshlb("status", "--json", *flags(machine))
    return dict(json.loads(done.stdout)) if done.returncode == 0 else {}


def get(client: Host, address: str, path: str, fields: dict[str, str]) -> HTTPResponse:
    """Ask until the answer is 200, since a floating address may still be on its way to a node."""
    answers: list[HTTPResponse] = []

    def is_served() -> bool:
        with (
            client.entered(),
            suppress(OSError, HTTPException),
            closing(HTTPConnection(address, timeout=10.0)) as connection,
        ):
            connection.request("GET", path, headers=fields)
            response = connection.getresponse()
            response.read()
            answers.append(response)
        return bool(answers) and answers[-1].status == 200

    wait_until(is_served, f"{address}{path} answers 200")
    return answers[-1]


def test_each_folder_of_examples_has_a_section() -> None:
    assert sorted(path.name for path in EXAMPLES.glob("*/")) == sorted(SECTIONS)
    assert re.findall(r"(?m)^## (.+)$", PAGE.read_text("utf-8")) == list(SECTIONS.values())


@pytest.mark.parametrize("name", SECTIONS)
def test_the_drawing_and_the_records_have_the_addresses_of_the_files(name: str) -> None:
    layout = Layout(name)
    servers = [host_of(backend["address"]) for backend in layout.backends]
    drawing = code(layout.heading, "mermaid", PAGE)
    drawn = re.findall(r"\b10\.\d+\.\d+\.\d+\b(?!/)", drawing)  # Networks are left out.
    assert sorted(drawn) == sorted([*layout.members.values(), *layout.floating, *servers])
    assert re.findall(r" IN A (\S+)", layout.section) == layout.floating
    assert [*map(host_of, layout.shared["cluster"]["join"])] == [*layout.members.values()]
    assert f"](examples/{name})" in layout.section


@pytest.mark.parametrize("name", SECTIONS)
def test_the_steps_of_the_page_lead_to_the_files(
    name: str, network: Network, tmp_path: Path
) -> None:
    layout = Layout(name)
    first = EmptyMachine(host_at(network, layout.members["lb-1"]), tmp_path / "lb-1")
    layout.initialise(first, first.folder)
    made = {file: read(first.folder / file) for file in ("node.toml", "own.toml")}
    for file, document in made.items():
        for edit in layout.edits(file):
            merge_own_document(document, edit)

    # `init` knows only the first member, takes its name from the machine, and was given a folder.
    made["node.toml"]["cluster"]["join"] = layout.shared["cluster"]["join"]
    made["node.toml"]["node"]["data_dir"] = "/var/lib/meshlb"
    made["own.toml"].setdefault("node", {})["name"] = "lb-1"
    assert made["node.toml"] == layout.shared
    assert made["own.toml"] == read(layout.folder / "lb-1" / "own.toml")


def test_the_numbered_steps_for_two_sites_work_without_a_warning(
    network: Network, tmp_path: Path
) -> None:
    layout = Layout("two-sites")
    init, join, upgrade, push, join_witness = (
        shlex.split(block.replace("\\\n", "").removeprefix("echo TOKEN | "))[1:]
        for block in code_blocks(layout.heading, "sh", PAGE)
    )
    zone, shared = code_blocks(layout.heading, "toml", PAGE)
    machines = {
        member: EmptyMachine(host_at(network, address), tmp_path / member)
        for member, address in layout.members.items()
    }
    first, *others, witness = machines.values()
    client = host_at(network, CLIENT)
    start_backends(layout, network, tmp_path)

    def set_up(machine: EmptyMachine, words: list[str], token: str = "") -> str:
        where = ("--folder", str(machine.folder), "--address", machine.host.address)
        done = command(*words, *where, place=machine.host, given=token)
        assert (done.returncode, "warning" in done.stderr) == (0, False), done.stderr
        machine.name_node()
        machine.node.start()
        return done.stdout

    def wait_for_voters(count: int) -> None:
        wait_until(lambda: len(status_of(first).get("voters", ())) == count, f"{count} vote")

    token = token_in(set_up(first, init))
    wait_for_voters(1)
    for machine in others:
        set_up(machine, join, token)
    wait_for_voters(4)
    for machine, site in zip((first, *others), ("east", "east", "west", "west"), strict=True):
        own = machine.folder / "own.toml"
        own.write_text(put(own.read_text(), {"[node]\n": put(zone, {"east": site})}))
        run(machine, *upgrade, *flags(machine))
    config = first.folder / "node.toml"
    config.write_text(put(shared, DATA_DIR))
    pushed = first.meshlb(*push[:-1], str(config), *flags(first))
    assert (pushed.returncode, "warning" in pushed.stderr) == (0, False), pushed.stderr
    set_up(witness, join_witness, token)
    wait_for_voters(5)

    assert read(witness.folder / "node.toml")["cluster"]["profile"] == "wan"
    reached = [get(client, address, "/", {}).headers["X-Backend"] for address in layout.floating]
    assert reached == ["s1", "s2"]
    for machine in (first, others[-1]):
        own_config = str(machine.folder / "node.toml")
        assert "cluster.addresses" not in machine.meshlb("doctor", own_config).stdout
        checked = machine.meshlb("check", own_config)
        assert (checked.returncode, checked.stderr) == (0, "")


@pytest.mark.parametrize("name", SECTIONS)
def test_the_files_form_a_cluster_in_which_a_session_keeps_its_backend(
    name: str, network: Network, tmp_path: Path
) -> None:
    layout = Layout(name)
    machines = {
        member: EmptyMachine(host_at(network, address), tmp_path / member)
        for member, address in layout.members.items()
    }
    client = host_at(network, CLIENT)
    start_backends(layout, network, tmp_path)
    layout.initialise(machines["lb-1"], tmp_path / "credentials")
    for machine in machines.values():
        layout.install(machine, tmp_path / "credentials")
        run(machine, "check", str(machine.folder / "node.toml"))
    for machine in machines.values():
        machine.node.start()

    def do_all_vote() -> bool:
        return set(status_of(machines["lb-1"]).get("voters", ())) == set(machines)

    wait_until(do_all_vote, "all members vote")
    own_addresses = [layout.members[node] for node in layout.nodes]
    for address in own_addresses:
        get(client, f"{address}:7900", "/readyz", {})  # As a balancer asks: no TLS, and no token.

    entrances = [*layout.floating, *own_addresses]
    first = get(client, entrances[0], "/", {"X-Forwarded-Proto": "https"})
    cookie, *attributes = first.headers["Set-Cookie"].split("; ")
    is_client_trusted = "trusted_proxies" in layout.shared["listener"][0]
    assert ("Secure" in attributes) == is_client_trusted
    for address in entrances:
        # Without stickiness, some of several requests would reach the other backend.
        answers = [get(client, address, "/", {"Cookie": cookie}) for _ in range(4)]
        reached = {answer.headers["X-Backend"] for answer in answers}
        assert reached == {first.headers["X-Backend"]}, f"through {address}"


def test_the_two_files_of_the_readme_pass_the_check(network: Network, tmp_path: Path) -> None:
    first = EmptyMachine(host_at(network, "10.0.0.1"), tmp_path / "lb-1")
    Layout("three-nodes").initialise(first, first.folder)
    readme = (REPOSITORY / "README.md").read_text("utf-8")
    for file in ("node.toml", "own.toml"):
        (text,) = re.findall(rf"(?s)/etc/meshlb/{re.escape(file)}\n(\[.*?)```", readme)
        (first.folder / file).write_text(text)
    run(first, "check", str(first.folder / "node.toml"))
