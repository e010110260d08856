"""Nodes that get their certificates by themselves, from an authority that asks any of them."""

import asyncio
from pathlib import Path

import redis

from tests.peers.conftest import StartMesh
from tests.peers.harness.authority import Pebble, shown
from tests.peers.harness.child import wait_until
from tests.peers.harness.mesh import Node
from tests.peers.harness.ports import free_port
from tests.peers.harness.upgrades import upgraded
from tests.peers.tls.acme_nodes import ADDRESSES, address_of, seen, tables, wait_issued


def test_three_nodes_get_one_certificate_though_the_authority_asks_any_of_them(
    start_mesh: StartMesh, tmp_path: Path
) -> None:
    pebble = Pebble(tmp_path / "pebble", ADDRESSES)
    pebble.start()
    redis_port = free_port()
    mesh = start_mesh(tables=tables(pebble, 'challenge = "http-01"'), redis_port=redis_port)
    certificate = wait_issued(mesh, pebble)
    orders = sum(node.output().count("certificate issued") for node in mesh.nodes)
    assert orders == 1
    (issued,) = mesh.nodes[0].status()["certificates"]
    states = mesh.nodes[0].ask("/v1/listeners")[1]["certificate_states"]
    assert states[",".join(issued["names"])] == "valid"
    root = pebble.root()
    pebble.kill()
    with redis.Redis(mesh.nodes[0].redis_host, redis_port) as client:
        assert client.keys("*") == []
        client.flushall()
    late = mesh.nodes[1]
    late.kill()
    (late.folder / "state" / "certificates").unlink()
    mesh.start_again([late])
    wait_until(lambda: seen(mesh, pebble, root) == {certificate}, "it has it from the others")


def test_an_authority_that_asks_by_tls_is_answered_by_any_node_and_its_workers(
    start_mesh: StartMesh, tmp_path: Path
) -> None:
    pebble = Pebble(tmp_path / "pebble", ADDRESSES)
    pebble.start()
    mesh = start_mesh(tables=tables(pebble, 'challenge = "tls-alpn-01"'), workers=1)
    wait_issued(mesh, pebble)


def test_an_order_outlives_the_node_that_has_begun_it(
    start_mesh: StartMesh, tmp_path: Path
) -> None:
    pebble = Pebble(tmp_path / "pebble", ADDRESSES, PEBBLE_VA_SLEEPTIME="8")
    pebble.start()
    mesh = start_mesh(tables=tables(pebble, 'challenge = "http-01"'))

    def ordering() -> list[Node]:
        return [node for node in mesh.nodes if "certificate order placed" in node.output()]

    wait_until(lambda: bool(ordering()), "a node orders")
    dead = ordering()[0]
    dead.kill()
    pebble.names.addresses.remove(address_of(dead))
    wait_issued(mesh, pebble)


def test_a_node_alone_gets_its_certificate_too_and_keeps_it_through_an_upgrade(
    tmp_path: Path,
) -> None:
    pebble = Pebble(tmp_path / "pebble", ADDRESSES[:1])
    hmac_key = "zWNDZM6eQGHWpSRTPal5eIUYFTu7EajVIoguysqZ9wG44nMEtx3MUAsUDkMTQ12W"
    pebble.settings["externalAccountBindingRequired"] = True
    pebble.settings["externalAccountMACKeys"] = {"shop": hmac_key}
    pebble.start()
    key_file = tmp_path / "account.key"
    key_file.write_text(hmac_key)
    node = Node("lb-1", tmp_path / "lb-1")
    node.folder.mkdir()
    own = tables(
        pebble, 'challenge = "http-01"', 'account_id = "shop"', f'account_key_file = "{key_file}"'
    )
    node.config.write_text(
        f"""
[node]
name = "lb-1"
data_dir = "{node.folder / "state"}"

[admin]
bind = "127.0.0.1:{node.admin_port}"
{own(node)}
"""
    )
    node.start_and_wait()
    root = pebble.root()
    wait_until(
        lambda: shown("127.0.0.1", pebble.tls_port, "shop.test", root) is not None,
        "the node shows a certificate",
    )
    certificate = shown("127.0.0.1", pebble.tls_port, "shop.test", root)
    (known,) = node.status()["certificates"]
    assert known["names"] == ["shop.test", "www.shop.test"]
    assert known["ends"] > known["next_order"]
    assert not known["reason"]
    asyncio.run(upgraded(node))
    assert shown("127.0.0.1", pebble.tls_port, "shop.test", root) == certificate
