"""Splits at TCP and UDP listeners, and where TLS is passed through."""

import ssl
from collections import Counter
from contextlib import asynccontextmanager, suppress

import pytest

from meshlb.admin.commands.route_lookup import routes_for
from meshlb.cli.inspect import show
from meshlb.config.loader import load
from meshlb.core.affinity.split import SplitOverride
from meshlb.errors import ConfigError
from tests.runtime.proxy.rig import eventually, scripted

SPLIT = "split = { app = 3, canary = 1 }"
BY_ADDRESS = 'sticky = [{ by = "source-ip" }]'


@asynccontextmanager
async def split(folder, listener=SPLIT, sticky=""):
    async with scripted(folder, "s1", "s2", protocol="tcp", sticky=sticky) as rig:
        path = folder / "rig.toml"
        text = path.read_text().replace('pool = "app"', listener)
        canary = f'[pool.canary]\n{sticky}\nhealth.interval = "10m"\n[[pool.canary.backend]]'
        path.write_text(canary.join(text.rsplit("[[pool.app.backend]]", 1)))
        await rig.plane.apply(load(path))
        yield rig


async def pools_of(rig, clients: int, first: bytes = b"x") -> Counter[str]:
    before = len(rig.plane.tunnels)
    for _ in range(clients):
        await rig.exchange(first)
    await eventually(lambda: len(rig.plane.tunnels) == before + clients)
    return Counter(each.params.backend.pool for each in [*rig.plane.tunnels][before:])


def hello(name: str) -> bytes:
    sent = ssl.MemoryBIO()
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).wrap_bio(ssl.MemoryBIO(), sent, False, name)
    with suppress(ssl.SSLWantReadError):
        tls.do_handshake()
    return sent.read()


async def test_connections_are_divided_by_weight(tmp_path):
    async with split(tmp_path) as rig:
        assert await pools_of(rig, 20) == pytest.approx({"app": 15, "canary": 5}, abs=1)


async def test_a_split_for_a_server_name_leaves_other_names_alone(tmp_path):
    async with split(tmp_path, f'pool = "app"\nsni = [{{ names = ["a.test"], {SPLIT} }}]') as rig:
        assert set(await pools_of(rig, 8, hello("a.test"))) == {"app", "canary"}
        assert await pools_of(rig, 8, hello("b.test")) == {"app": 8}


async def test_a_pinned_client_keeps_its_pool_until_it_is_moved(tmp_path):
    async with split(tmp_path, sticky=BY_ADDRESS) as rig:
        assert await pools_of(rig, 8) == {"app": 8}
        for moves, pool in ((False, "app"), (True, "canary"), (False, "canary")):
            rig.plane.override_splits({"app+canary": SplitOverride({"app": 0, "canary": 1}, moves)})
            assert await pools_of(rig, 2) == {pool: 2}


async def test_clients_of_a_pool_that_refuses_them_go_to_the_other(tmp_path, unhurried):
    async with split(tmp_path) as rig:
        rig.origins["s1"].close()
        assert await pools_of(rig, 4) == {"canary": 4}


async def test_no_session_begins_without_a_quorum(tmp_path):
    async with split(tmp_path, sticky=BY_ADDRESS) as rig:
        rig.table.refuses = True
        await rig.connect_now().gone()
        assert rig.tally.unserved == 1


@pytest.mark.parametrize(
    ("listener", "fault"),
    [
        (f'protocol = "tcp"\npool = "app"\n{SPLIT}', "has both `pool` and `split`"),
        ('protocol = "tcp"\nsplit = { app = 1, canari = 1 }', 'did you mean "canary"'),
        (
            f'protocol = "tcp"\n{SPLIT}\nsni = [{{ names = ["a.test"] }}]',
            "unless there is a `split`",
        ),
        (f'protocol = "udp"\n{SPLIT}', "pool.canary.health.protocol"),
        (SPLIT, "for HTTP, set it in a route"),
    ],
)
def test_a_split_that_cannot_work_is_refused(tmp_path, listener, fault):
    backend = 'backend = [{ name = "s", address = "127.0.0.1:1" }]'
    (path := tmp_path / "node.toml").write_text(
        f'[[listener]]\nname = "l"\nbind = "127.0.0.1:0"\n{listener}\n'
        f"[pool.app]\n{backend}\n[pool.canary]\n{backend}"
    )
    with pytest.raises(ConfigError, match=fault):
        load(path)


async def test_explain_follows_tcp_and_server_names(tmp_path, capsys):
    rules = 'pool = "app"\nfrom = ["127.0.0.1"]\nsni = [{ names = ["*.a.test"], pool = "canary" }]'
    async with split(tmp_path, rules) as rig:
        for url, client, expected in (
            (f"tcp://{rig.address}", "", "listener web, TCP → pool app"),
            (f"http://{rig.address}/x", "127.0.0.1", "TCP → pool app"),
            (f"tcp://{rig.address}", "127.0.0.2", "TCP → refused"),
            (f"tls://X.a.test:{rig.address.port}", "", "server name x.a.test → pool canary"),
            ("https://x.a.test/path", "", "server name x.a.test → pool canary"),
            (f"udp://{rig.address}", "", "no listener"),
        ):
            show.routes([*routes_for(url, rig.plane.listeners, client=client)])
            assert expected in capsys.readouterr().out


@pytest.mark.parametrize("listener", ['pool = "app"', "split = { app = 1, canary = 0 }"])
@pytest.mark.parametrize(("sticky", "hits"), [(BY_ADDRESS, 4), ("", 0)], ids=["pinned", "free"])
async def test_each_connection_that_finds_its_pin_is_a_hit(
    tmp_path, either_way, listener, sticky, hits
):
    async with split(tmp_path, listener, sticky) as rig:
        for _ in range(3):
            await rig.answered()
        await rig.reload()  # It empties the cache of decisions.
        for _ in range(2):
            await rig.answered()
        assert rig.plane.stats.counters.pins_hit == hits
