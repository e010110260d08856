"""UDP probes of another machine, whose kernel reports few refusals and whose absence shows late."""

from contextlib import closing

import pytest
import trio

from meshlb.config.schema import BackendSettings
from meshlb.errors import UpstreamError
from meshlb.model import Address
from meshlb.upstream.backend import Backend
from meshlb.upstream.health.closed_port import wait_until_reopened
from meshlb.upstream.health.silent_probe import UNREACHABLE_S, SilentProbe
from meshlb.upstream.health.udp_port import ICMP_RATE_LIMIT_S, INCONCLUSIVE_S_MAX, UdpPort
from tests.peers.harness.network import Network
from tests.runtime.proxy.listeners.udp_rig import Port


@pytest.fixture
def far():
    """Another machine. The test runs next to it, on one where ARP gives up after 0.1 s."""
    with Network() as network:
        near, far = network.host(), network.host()
        near.ip("address add fd77::1/64 dev eth0 nodad")
        for table in ("arp_cache", "ndisc_cache"):
            near.ip(f"ntable change name {table} dev eth0 retrans 30")
        with near.entered():
            yield far


async def result(probe: SilentProbe, host: str, timeout_s: float = 0.0) -> str:
    try:
        await probe.run(Address(host, 514), timeout_s=timeout_s)
    except UpstreamError as error:
        return str(error)
    return "inconclusive" if probe.is_inconclusive else "passed"


@pytest.mark.parametrize("absent", ["10.77.0.9", "fd77::9"])
async def test_host_unreachable_counts_late_but_not_while_flows_get_answers(far, absent):
    port = UdpPort()
    with closing(SilentProbe(port, port)) as probe, trio.fail_after(60):
        while (fault := await result(probe, absent)) == "passed":  # noqa: ASYNC110 - it probes
            await trio.sleep(0.05)
        assert "route to host" in fault
        assert await result(probe, absent) != "passed"
        port.replied_at = trio.current_time()
        assert await result(probe, absent, timeout_s=30) == "inconclusive"


async def test_silence_passes_only_a_while_after_host_unreachable(far, mock_clock):
    with far.entered():
        collector = Port(far.address, 514)
    with closing(collector), closing(SilentProbe(UdpPort(), UdpPort())) as probe:
        with closing(SilentProbe(UdpPort(), UdpPort())) as before_upgrade:
            probe.continue_after(await result(before_upgrade, "10.77.0.9", timeout_s=1))
        assert await result(probe, far.address) == "inconclusive"
        mock_clock.jump(UNREACHABLE_S)
        assert await result(probe, far.address) == "passed"


@pytest.mark.parametrize(("has_answered", "word"), [(False, "refused"), (True, "inconclusive")])
async def test_silence_among_refusals_fails_only_one_way_ports(far, mock_clock, has_answered, word):
    port = UdpPort()
    if has_answered:
        port.replied_at = trio.current_time()
    port.note_refusal(far.address)
    with closing(SilentProbe(port, port)) as probe:
        assert word in await result(probe, far.address)


async def test_a_closed_port_never_passes_although_its_machine_stops_refusing(far):
    with closing(SilentProbe(UdpPort(), UdpPort())) as probe:
        assert "refused" in await result(probe, far.address, timeout_s=30)
        assert "passed" not in [await result(probe, far.address, 0.02) for _ in range(10)]


@pytest.mark.parametrize(("other", "is_in_doubt"), [("10.77.0.1", True), ("10.77.0.2", False)])
async def test_refusals_of_the_same_machine_leave_a_port_in_doubt(mock_clock, other, is_in_doubt):
    port = UdpPort()
    port.note_refusal("10.77.0.1")
    mock_clock.jump(ICMP_RATE_LIMIT_S)
    UdpPort().note_refusal(other)
    assert port.is_silence_inconclusive(trio.current_time()) == is_in_doubt
    mock_clock.jump(INCONCLUSIVE_S_MAX)
    UdpPort().note_refusal(other)
    assert not port.is_silence_inconclusive(trio.current_time())


@pytest.mark.parametrize("has_answered", [False, True])
async def test_only_one_way_flows_move_if_other_ports_take_all_refusals(
    far, autojump_clock, nursery, has_answered
):
    async def refuse_at_another_port() -> None:
        for _ in range(100):
            UdpPort().note_refusal(far.address)
            await trio.sleep(ICMP_RATE_LIMIT_S / 2)

    settings = BackendSettings.model_validate({"name": "c1", "address": f"{far.address}:514"})
    backend = Backend(settings)
    if has_answered:
        backend.udp_port.replied_at = trio.current_time()
    backend.udp_port.note_refusal(far.address)
    nursery.start_soon(refuse_at_another_port)
    with far.entered():
        silent = Port(far.address, 514)
    diverted = trio.Event()
    with closing(silent):
        assert await wait_until_reopened(backend, (), diverted.set)
    assert diverted.is_set() != has_answered
