"""Wildcard certificates from Pebble, which connects to no listener and only looks into DNS."""

import json
from pathlib import Path

import pytest
import trio

from meshlb.config.certificates.dns_challenge import read_tsig_key
from meshlb.errors import NameServerError
from meshlb.model import Address
from meshlb.net.dns.service_records import find_name_servers
from meshlb.net.dns.text_records import update
from tests.peers.conftest import StartMesh
from tests.peers.harness.authority import Pebble, shown
from tests.peers.harness.backends import require, tool
from tests.peers.harness.child import wait_until
from tests.peers.harness.commands import meshlb
from tests.peers.harness.dynamic_zones import DynamicZones, new_key, texts
from tests.peers.harness.mesh import Mesh, Node, Plan, new_secret
from tests.peers.harness.ports import free_port
from tests.peers.tls.acme_nodes import address_of

NAMES = ["shop.test", "*.shop.test"]
RECORD = "_acme-challenge.shop.test"


@pytest.fixture
def bind(tmp_path: Path) -> DynamicZones:
    server = DynamicZones(tmp_path / "bind")
    server.start()
    return server


def start_pebble(folder: Path, dns_port: int) -> Pebble:
    pebble = Pebble(folder / "pebble", [], dns_port, PEBBLE_VA_NOSLEEP="1")
    pebble.start()
    return pebble


def acme(pebble: Pebble, names: list[str], dns: str) -> str:
    return f"""
routes = [{{ refuse = 403 }}]
[listener.tls.acme]
names = {json.dumps(names)}
directory = "{pebble.directory}"
ca_file = "{pebble.ca}"
accept_terms = true
dns = {{ {dns} }}
"""


def listener(node: Node) -> str:
    return f'[[listener]]\nname = "web"\nbind = "127.0.0.1:{node.port}"\n'


def wait_served(mesh: Mesh, pebble: Pebble, *names: str) -> None:
    root, nodes = pebble.root(), [node for node in mesh.nodes if node.is_running]

    def seen() -> set[bytes | None]:
        return {shown("127.0.0.1", node.port, name, root) for node in nodes for name in names}

    wait_until(lambda: None not in seen(), "all nodes serve an issued certificate")
    assert len(seen()) == 1


def test_three_nodes_order_a_wildcard_once_with_their_own_name_server(
    start_mesh: StartMesh, tmp_path: Path
) -> None:
    port = free_port()
    pebble = start_pebble(tmp_path, port)

    def tables(node: Node) -> str:
        dns = f'[dns]\nbind = ["{address_of(node)}:{port}"]\nnames = ["{RECORD}"]\n'
        dns += 'nameservers = ["ns.shop.test"]\n'
        return dns + listener(node) + acme(pebble, NAMES, 'by = "nodes"')

    mesh = start_mesh(tables=tables)
    wait_served(mesh, pebble, "shop.test", "any.shop.test")
    assert pebble.output().count("Added order") == 1
    wait_until(
        lambda: not any(texts(port, RECORD, address_of(node)) for node in mesh.nodes),
        "the records are gone",
    )


def test_updates_at_bind_prove_a_wildcard_although_another_zone_refuses_them(
    start_mesh: StartMesh, bind: DynamicZones, tmp_path: Path
) -> None:
    pebble, server = start_pebble(tmp_path, bind.port), f'"127.0.0.1:{bind.port}"'
    dns = f'by = "rfc2136", server = {server}, nameservers = [{server}]'
    table = acme(pebble, [*NAMES, "*.locked.test"], f'{dns}, key_file = "{bind.key_file}"')
    mesh = start_mesh(tables=lambda node: listener(node) + table)
    wait_served(mesh, pebble, "shop.test", "any.shop.test")
    assert pebble.output().count("Issued certificate") == 1
    assert texts(bind.port, RECORD) == ["of-another-client"]
    (failed,) = (each for each in mesh.nodes[0].status()["certificates"] if each["reason"])
    assert failed["names"] == ["*.locked.test"]
    assert "REFUSED; allow the key acme" in failed["reason"]


def test_bind_s_refusals_are_explained_and_its_zones_are_found(
    bind: DynamicZones, tmp_path: Path
) -> None:
    server, wrong = Address("127.0.0.1", bind.port), tmp_path / "wrong.key"
    wrong.write_text(new_key())

    async def add(key_file: Path, name: str) -> None:
        await update(server, read_tsig_key(key_file), name, "-x", adds=True)

    for key_file, name, reason in (
        (wrong, RECORD, "rejects the key acme"),
        (bind.key_file, "_acme-challenge.other.test", "has no zone"),
        (bind.key_file, "_acme-challenge.moved.shop.test", "set `alias`"),
    ):
        with pytest.raises(NameServerError, match=reason):
            trio.run(add, key_file, name)
    below_wildcard = "_acme-challenge.a.b.shop.test"
    assert trio.run(find_name_servers, below_wildcard, [server]) == [Address("127.0.0.1", 53)]
    trio.run(add, bind.key_file, below_wildcard)
    assert texts(bind.port, below_wildcard) == ["-x"]


def test_the_one_node_with_a_command_orders_through_a_cname_and_no_push_alters_the_command(
    bind: DynamicZones, tmp_path: Path
) -> None:
    require("nsupdate")
    pebble, program = start_pebble(tmp_path, bind.port), tmp_path / "dns-hook"
    # The record appears only after the program has ended, as it does with a provider.
    program.write_text(f"""#!/bin/sh
send() {{
    printf 'server 127.0.0.1 {bind.port}\\nzone shop.test\\nupdate %s %s 1 TXT "%s"\\nsend\\n' \
        "$@" | {tool("nsupdate")} -k {bind.key_file}
}}
if [ "$1" = cleanup ]; then send delete "$2" "$3"; exit; fi
(sleep 1.5; send add "$2" "$3") 2>/dev/null &
""")
    program.chmod(0o755)
    mesh = Mesh(tmp_path, Plan(secret=new_secret()))
    dns = f'by = "command", alias = "proofs.shop.test", nameservers = ["127.0.0.1:{bind.port}"]'
    common = f"""
[node]
own_file = "own.toml"
data_dir = "state"
[cluster]
name = "test"
join = {json.dumps([str(node.cluster_address) for node in mesh.nodes])}
secrets = ["{mesh.plan.secret}"]
[[listener]]
name = "web"
{acme(pebble, ["*.moved.shop.test"], dns)}"""
    for node in mesh.nodes:
        own = f'node.name = "{node.name}"\ncluster.bind = "{node.cluster_address}"\n'
        own += f'admin.bind = "127.0.0.1:{node.admin_port}"\n{listener(node)}'
        with_command = f'node.dns_command = "{program}"\n{own}'
        node.config.write_text(common)
        (node.folder / "own.toml").write_text(with_command if node is mesh.nodes[-1] else own)
        (node.folder / "other.toml").write_text(with_command)
    mesh.start()
    wait_served(mesh, pebble, "any.moved.shop.test")
    assert pebble.output().count("Added order") == 1
    assert texts(bind.port, "proofs.shop.test") == []

    file = mesh.nodes[0].folder / "pushed.toml"
    file.write_text(common.replace("own.toml", "other.toml"))
    assert "a push cannot set" in meshlb(mesh.nodes[0], "push", str(file)).stderr
    file.write_text(common.replace("403", "404"))
    assert "applied by lb-1, lb-2, lb-3" in meshlb(mesh.nodes[0], "push", str(file)).stdout
