"""The gate treats the clients of every protocol alike."""

from collections import Counter
from pathlib import Path

import pytest

from meshlb.config.loader import parse
from meshlb.proxy.data_plane.start_reload_drain import DataPlane
from tests.runtime.proxy.listeners.udp_rig import running
from tests.runtime.proxy.rig import eventually, scripted

BY_ADDRESS = 'not_from = ["127.0.0.1"]'
BY_RATE = 'limit = { connections = 1, per = "1h" }'
RULES = [(BY_ADDRESS, {"address_denied": 2}), (BY_RATE, {"rate_limit": 1})]


async def impose(plane: DataPlane, rule: str) -> None:
    (ruled,) = parse(
        f'[[listener]]\nname = "a"\nbind = "127.0.0.1:0"\nprotocol = "tcp"\npool = "app"\n{rule}\n'
        '[[pool.app.backend]]\nname = "s1"\naddress = "127.0.0.1:1"',
        directory=Path("/nowhere"),
    ).listeners
    update = {"not_from": ruled.not_from, "limit": ruled.limit}
    listeners = (plane.settings.listeners[0].model_copy(update=update),)
    await plane.apply(plane.settings.model_copy(update={"listeners": listeners}))


async def refusals_of_two(plane: DataPlane) -> Counter[str]:
    (counters,) = plane.stats.counters.listeners.values()
    await eventually(lambda: counters.accepted == 2)
    refusals = Counter({key.partition("/")[0]: times for key, times in counters.outcomes.items()})
    assert counters.unserved == refusals.total()
    assert plane.listeners.current[0].clients.total == 2 - refusals.total()
    return refusals


@pytest.mark.parametrize(
    ("protocol", "rule", "refusals"),
    [
        *((protocol, *each) for protocol in ("tcp", "forward") for each in RULES),
        ("http", *RULES[1]),  # It judges addresses by request; see `test_address_rules`.
    ],
)
async def test_a_connection_is_refused_and_counted(tmp_path, protocol, rule, refusals):
    listener = 'allow = ["127.0.0.1:1"]' if protocol == "forward" else ""
    async with scripted(tmp_path, protocol=protocol, listener=listener) as rig:
        rig.record()
        await impose(rig.plane, rule)
        for _ in range(2):
            await rig.client()
        assert await refusals_of_two(rig.plane) == refusals


@pytest.mark.parametrize(("rule", "refusals"), RULES)
async def test_a_flow_is_refused_and_counted_like_a_connection(rule, refusals):
    async with running() as rig:
        await impose(rig.plane, rule)
        for _ in range(2):
            await rig.send(rig.client(), b"question")
        assert await refusals_of_two(rig.plane) == refusals


async def test_a_flow_ends_when_its_address_is_refused_and_cannot_evict_another():
    async with running(listener="max_connections = 1") as rig:
        refused, admitted = rig.client(), rig.client("127.0.0.2")
        await rig.exchange(refused, "s1")
        await impose(rig.plane, BY_ADDRESS)
        assert rig.flows == 0
        await rig.exchange(admitted, "s1")
        await rig.send(refused, b"refused")
        await rig.exchange(admitted, "s1")
        assert rig.dropped == {"refused": 1}


async def test_a_reload_keeps_the_count_of_evicted_flows_unless_it_changes_their_limit():
    async with running(listener="max_connections = 1") as rig:
        for _ in range(3):
            await rig.exchange(rig.client(), "s1")
        (listener,) = rig.plane.listeners.udp_listeners
        await impose(rig.plane, 'not_from = ["10.0.0.1"]')
        assert listener.evictions.total() == 2
        raised = listener.settings.model_copy(update={"max_connections": 9})
        await rig.plane.apply(rig.plane.settings.model_copy(update={"listeners": (raised,)}))
        assert not listener.evictions
