import socket

import pytest
import trio.socket
import trio.testing
from structlog.testing import capture_logs

from meshlb.cluster.membership.seeds import (
    RESOLVE_EVERY_S,
    RESOLVE_RETRY_S,
    RESOLVE_TIMEOUT_S,
    SEEDS_MAX,
    SeedResolver,
    Seeds,
)
from meshlb.config.values.kinds import DnsSeed
from meshlb.model import Address

ONE, TWO = Address("10.0.0.1", 7946), Address("10.0.0.2", 7946)
SIX = Address("fd00::1", 7946)
MESH, OTHER = DnsSeed("mesh.internal", 7946), DnsSeed("other.internal", 7946)


class Resolver(trio.abc.HostnameResolver):
    """Knows what it is told."""

    def __init__(self, **known: list[Address]) -> None:
        self.known = known
        self.is_silent = False
        trio.socket.set_custom_hostname_resolver(self)

    async def getaddrinfo(  # type: ignore[override] # what it is asked besides does not matter
        self, host: bytes, port: int, family: int = 0, *rest: int
    ) -> list[object]:
        if self.is_silent:
            await trio.sleep_forever()
        addresses = self.known.get(host.decode().partition(".")[0])
        if addresses is None:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return [
            (kind, socket.SOCK_STREAM, 6, "", (address.host, port))
            for address in addresses
            if (kind := socket.AF_INET6 if ":" in address.host else socket.AF_INET) == family
        ]

    async def getnameinfo(self, sockaddr: object, flags: int) -> tuple[str, str]:
        raise AssertionError("nobody asks for names")


def discovery(
    *join: Address | DnsSeed, family: socket.AddressFamily = socket.AF_INET
) -> SeedResolver:
    return SeedResolver(join, family=family)


async def test_all_addresses_of_a_name_are_seeds_each_once() -> None:
    Resolver(mesh=[ONE, TWO])
    found = discovery(TWO, MESH)
    assert found.seeds() == Seeds((TWO,), unresolved=1, has_names=True)
    assert await found.resolve() == Seeds((TWO, ONE), has_names=True)


async def test_a_name_that_does_not_resolve_is_logged_once_and_left_out_until_it_does() -> None:
    resolver = Resolver()
    found = discovery(MESH, ONE)
    with capture_logs() as lines:
        for _ in range(3):
            seeds = await found.resolve()
            assert seeds == Seeds((ONE,), unresolved=1, has_names=True)
            assert seeds.resolve_again_s == RESOLVE_RETRY_S
        resolver.known["mesh"] = [TWO]
        assert await found.resolve() == Seeds((TWO, ONE), has_names=True)
    assert lines[0]["reason"] == "no IPv4 address: Name or service not known"
    assert [(line["log_level"], line["name"]) for line in lines] == [
        ("warning", "mesh.internal"),
        ("info", "mesh.internal"),
    ]


async def test_a_name_that_resolves_no_more_keeps_the_addresses_that_it_had() -> None:
    resolver = Resolver(mesh=[ONE, TWO])
    found = discovery(MESH)
    await found.resolve()
    del resolver.known["mesh"]
    seeds = await found.resolve()
    assert seeds == Seeds((ONE, TWO), has_names=True)
    assert seeds.resolve_again_s == RESOLVE_EVERY_S


async def test_a_name_follows_its_answers() -> None:
    resolver = Resolver(mesh=[ONE])
    found = discovery(MESH)
    await found.resolve()
    resolver.known["mesh"] = [TWO]
    assert (await found.resolve()).addresses == (TWO,)


@pytest.mark.parametrize(("family", "expected"), [(socket.AF_INET, ONE), (socket.AF_INET6, SIX)])
async def test_a_dual_stack_name_yields_only_addresses_of_this_nodes_family(
    family: socket.AddressFamily, expected: Address
) -> None:
    Resolver(mesh=[ONE, SIX])
    assert (await discovery(MESH, family=family).resolve()).addresses == (expected,)


async def test_a_silent_resolver_delays_no_other_name_and_is_given_up(
    autojump_clock: trio.testing.MockClock,
) -> None:
    resolver = Resolver(mesh=[ONE], other=[TWO])
    found = discovery(MESH, OTHER)
    resolver.is_silent = True
    began = trio.current_time()
    assert (await found.resolve()).unresolved == 2
    assert trio.current_time() == began + RESOLVE_TIMEOUT_S


async def test_seeds_are_bounded() -> None:
    many = [Address("10.0.0.1", port) for port in range(SEEDS_MAX + 1)]
    assert len(discovery(*many).seeds().addresses) == SEEDS_MAX


async def test_a_changed_join_list_keeps_known_addresses_and_resolves_new_names(
    autojump_clock: trio.testing.MockClock, nursery: trio.Nursery
) -> None:
    Resolver(mesh=[ONE], other=[TWO])
    found, told = discovery(MESH), list[Seeds]()
    nursery.start_soon(found.run, told.append)
    await trio.sleep(RESOLVE_EVERY_S / 2)
    assert told == [Seeds((ONE,), has_names=True)]
    found.set_join([MESH, OTHER])
    assert found.seeds() == Seeds((ONE,), unresolved=1, has_names=True)
    await trio.sleep(RESOLVE_EVERY_S / 2)
    assert told[-1] == Seeds((ONE, TWO), has_names=True)
    found.set_join([TWO])
    await trio.sleep(RESOLVE_EVERY_S * 10)
    assert len(told) == 2
    assert found.seeds() == Seeds((TWO,))
    found.set_join([OTHER])
    await trio.sleep(RESOLVE_EVERY_S * 2.5)
    assert told[2:] == [Seeds((TWO,), has_names=True)] * 3
