"""What name servers say, asked over loopback."""

from collections.abc import Callable, Iterator
from pathlib import Path

import dns.rcode
import pytest
import trio

from meshlb.config.values.kinds import BackendSource
from meshlb.errors import NameServerError
from meshlb.model import Address
from meshlb.net.dns import hosts_file
from meshlb.net.dns import service_records as asking
from meshlb.net.dns.service_records import ServiceAddress, find_host, look_up
from tests.fakes.name_server import NameServer
from tests.tasks import running_tasks

HTTP = BackendSource("_http._tcp.app.test")
APP = BackendSource("app.test", 8080)


@pytest.fixture
def server() -> Iterator[NameServer]:
    server = NameServer()
    yield server
    server.close()


def at(server: NameServer) -> list[Address]:
    return [Address("127.0.0.1", server.port)]


async def test_a_name_leads_to_all_its_addresses_for_its_ttl(server: NameServer) -> None:
    server.records["app.test", "A"] = ["10.0.0.1", "10.0.0.2"]
    server.ttl_s = 7
    answer = await look_up(APP, at(server))
    assert set(answer.services) == {
        ServiceAddress("app.test", 8080, "10.0.0.1"),
        ServiceAddress("app.test", 8080, "10.0.0.2"),
    }
    assert answer.ttl_s == 7


async def test_ipv6_addresses_are_used_only_without_ipv4_ones(server: NameServer) -> None:
    server.records["app.test", "AAAA"] = ["2001:db8::1"]
    assert [s.ip for s in (await look_up(APP, at(server))).services] == ["2001:db8::1"]
    server.records["app.test", "A"] = ["10.0.0.1"]
    assert [s.ip for s in (await look_up(APP, at(server))).services] == ["10.0.0.1"]


async def test_srv_records_have_host_port_and_weight(server: NameServer) -> None:
    server.lead("_http._tcp.app.test", [("app-0.app.test", "10.0.0.1", 80)], weight=5)
    answer = await look_up(HTTP, at(server))
    assert answer.services == (ServiceAddress("app-0.app.test", 80, "10.0.0.1", 5),)
    assert answer.domain == "app.test"


async def test_a_target_without_an_address_is_left_out(server: NameServer) -> None:
    server.lead("_http._tcp.app.test", [("a.app.test", "10.0.0.1", 80), ("b.app.test", "", 80)])
    del server.records["b.app.test", "A"]
    assert [s.host for s in (await look_up(HTTP, at(server))).services] == ["a.app.test"]


async def test_an_answer_too_long_for_a_datagram_comes_by_tcp(server: NameServer) -> None:
    pods = [(f"app-{n}.app.test", f"10.0.{n // 250}.{n % 250 + 1}", 80) for n in range(300)]
    server.lead("_http._tcp.app.test", pods)
    answer = await look_up(HTTP, at(server))
    assert {(s.host, s.ip, s.port) for s in answer.services} == set(pods)
    assert server.by_tcp == 1


@pytest.mark.parametrize(
    ("rcode", "reason"), [(dns.rcode.NXDOMAIN, "no such name"), (dns.rcode.SERVFAIL, "SERVFAIL")]
)
async def test_a_failure_says_why(server: NameServer, rcode: dns.rcode.Rcode, reason: str) -> None:
    server.rcode = rcode
    for source in (APP, HTTP):
        with pytest.raises(NameServerError, match=reason):
            await look_up(source, at(server))


async def test_a_silent_server_is_given_up(
    server: NameServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    server.is_silent = True
    monkeypatch.setattr(asking, "ANSWER_S", 0.2)
    with pytest.raises(NameServerError, match="do not answer"):
        await look_up(APP, at(server))


async def test_a_name_without_addresses_is_an_empty_answer(server: NameServer) -> None:
    server.records["app.test", "TXT"] = ['"nothing"']
    assert (await look_up(APP, at(server))).services == ()


async def test_one_host_is_found_by_its_name_or_is_not_there(server: NameServer) -> None:
    server.records["app-3.app.test", "A"] = ["10.0.0.9", "10.0.0.10"]
    assert await find_host("app-3.app.test", at(server)) == "10.0.0.10"
    assert await find_host("app-4.app.test", at(server)) == ""
    assert await find_host("a..b", at(server)) == ""


@pytest.mark.parametrize("reply", ["refused", "dropped"])
async def test_a_server_without_edns_is_asked_without_it(
    server: NameServer, monkeypatch: pytest.MonkeyPatch, reply: str
) -> None:
    monkeypatch.setattr(asking, "SERVER_TIMEOUT_S_MAX", 0.2)
    server.records["app.test", "A"] = ["10.0.0.1"]
    server.on_edns = reply
    assert [s.ip for s in (await look_up(APP, at(server))).services] == ["10.0.0.1"]


async def test_the_next_server_is_asked_where_the_first_is_silent_or_fails(
    server: NameServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(asking, "SERVER_TIMEOUT_S_MAX", 0.2)
    server.records["app.test", "A"] = ["10.0.0.1"]
    first = NameServer()
    for first.is_silent in (True, False):
        first.rcode = dns.rcode.SERVFAIL
        answer = await look_up(APP, [*at(first), *at(server)])
        assert [s.ip for s in answer.services] == ["10.0.0.1"]
    first.close()


async def test_records_in_reserve_have_their_priority(server: NameServer) -> None:
    server.lead("_http._tcp.app.test", [("a.app.test", "10.0.0.1", 80)])
    server.records["_http._tcp.app.test", "SRV"] += ["9 1 80 b.app.test.", "0 0 0 ."]
    server.records["b.app.test", "A"] = ["10.0.0.2"]
    services = (await look_up(HTTP, at(server))).services
    assert {(s.host, s.priority) for s in services} == {("a.app.test", 0), ("b.app.test", 9)}


@pytest.fixture
def system(
    server: NameServer, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> Callable[..., None]:
    """Has `server` be the one of this machine, beside what a test writes into its files."""
    kind = asking._NameServer
    monkeypatch.setattr(asking, "_NameServer", lambda ip, port=53: kind(ip, server.port))
    monkeypatch.setattr(asking, "RESOLV_CONF", tmp_path / "resolv.conf")
    monkeypatch.setattr(hosts_file, "HOSTS", tmp_path / "hosts")

    def write(resolv_conf: str = "", hosts: str = "") -> None:
        (tmp_path / "resolv.conf").write_text(resolv_conf)
        (tmp_path / "hosts").write_text(hosts)

    return write


@pytest.mark.parametrize(
    ("resolv_conf", "name", "asked"),
    [
        ("", "app.test", ["app.test"]),
        ("search .b.test", "app", ["app.b.test"]),
        ("domain .b.test", "app", ["app.b.test"]),
        (f"search a..test {'a' * 64} \\999 \ufffd . b.test", "app", ["app.b.test"]),
        (f"search {'a.' * 126} b.test", "app", ["app.b.test"]),
        (" nameserver nonsense", "app.test", ["app.test"]),
        ("options timeout:0", "app.test", ["app.test"]),
        ("search a.test b.test", "app", ["app.a.test", "app.b.test"]),
        ("search a.test b.test", "app.", ["app"]),
        ("search b.test", "x.app", ["x.app", "x.app.b.test"]),
        ("search b.test\noptions ndots:2", "x.app", ["x.app.b.test"]),
        ("nameserver nonsense\nnameserver 127.0.0.1\nsearch b.test", "app", ["app.b.test"]),
    ],
)
async def test_names_are_completed_as_the_systems_resolver_does(
    server: NameServer, system: Callable[..., None], resolv_conf: str, name: str, asked: list[str]
) -> None:
    system(resolv_conf)
    server.records[asked[-1], "A"] = ["10.0.0.1"]
    server.records["app.a.test", "TXT"] = ["it-has-no-address"]
    answer = await look_up(BackendSource(name, 80), [])
    assert [(s.host, s.ip) for s in answer.services] == [(name.removesuffix("."), "10.0.0.1")]
    assert list(dict.fromkeys(name for name, _ in server.asked)) == asked


async def test_the_file_of_hosts_comes_first(
    server: NameServer, system: Callable[..., None]
) -> None:
    system(hosts="# ours\n::7 app.test\n10.0.0.7 other APP.test # mine\n10.0.0.8 app.test\n")
    answer = await look_up(APP, [])
    assert [s.ip for s in answer.services] == ["10.0.0.7", "10.0.0.8"]
    assert not server.asked
    server.records["app.test", "A"] = ["10.0.0.1"]
    assert [s.ip for s in (await look_up(APP, at(server))).services] == ["10.0.0.1"]


async def test_only_the_first_name_servers_of_the_system_are_asked(
    server: NameServer, system: Callable[..., None]
) -> None:
    server.rcode, counts = dns.rcode.REFUSED, []
    for listed in (asking.SERVERS_MAX, 3 * asking.SERVERS_MAX):
        system("nameserver 127.0.0.1\n" * listed)
        server.asked.clear()
        with pytest.raises(NameServerError):
            await look_up(APP, [])
        counts.append(len(server.asked))
    assert 0 < counts[1] < 2 * counts[0]


async def test_a_long_time_out_of_the_system_does_not_delay_the_second_try(
    server: NameServer, system: Callable[..., None], mock_clock
) -> None:
    system("nameserver 127.0.0.1\nnameserver 127.0.0.1\noptions timeout:30\n")
    server.is_silent = True
    async with running_tasks() as nursery:
        nursery.start_soon(look_up, HTTP, [])
        while not server.asked:
            await trio.testing.wait_all_tasks_blocked(0.01)
        mock_clock.jump(asking.SERVER_TIMEOUT_S_MAX)
        while len(server.asked) < 2:
            await trio.testing.wait_all_tasks_blocked(0.01)


async def test_the_next_server_is_asked_after_a_referral(server: NameServer) -> None:
    server.records["app.test", "A"] = ["10.0.0.1"]
    first = NameServer()
    first.refers = True
    answer = await look_up(APP, [*at(first), *at(server)])
    assert [s.ip for s in answer.services] == ["10.0.0.1"]
    with pytest.raises(NameServerError, match="referral"):
        await look_up(APP, at(first))
    first.close()
