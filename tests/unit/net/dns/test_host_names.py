"""Look-ups beside everything else that needs a thread."""

import socket
import threading
from collections.abc import Iterator

import pytest
import trio

from meshlb.model import Address
from meshlb.net.dns import host_names as names
from meshlb.net.sockets.connecting import describe_address, known_sockaddr
from tests.tasks import running_tasks

AWAY = socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")


class SystemResolver:
    """In the place of the system's, which blocks until `answers`."""

    def __init__(self) -> None:
        self.answers = threading.Event()
        self.asked: list[bytes] = []
        self.error: OSError | None = None

    def __call__(self, host: bytes, port: int, *rest: int) -> list[object]:
        self.asked.append(host)
        if host != b"quick.example":
            self.answers.wait()
        if self.error is not None:
            raise self.error
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", ("192.0.2.1", port))]


@pytest.fixture
def system(monkeypatch: pytest.MonkeyPatch) -> Iterator[SystemResolver]:
    asked, numeric = SystemResolver(), socket.getaddrinfo

    def ask(host: bytes, port: int, *rest: int) -> object:
        return asked(host, port, *rest) if isinstance(host, bytes) else numeric(host, port, *rest)

    monkeypatch.setattr(socket, "getaddrinfo", ask)
    yield asked
    asked.answers.set()


async def test_look_ups_that_hang_take_no_thread_from_files_nor_from_other_names(
    system: SystemResolver,
) -> None:
    names.use_own_threads()
    shared = trio.to_thread.current_default_thread_limiter()
    async with running_tasks() as nursery:
        for number in range(50):
            nursery.start_soon(names.look_up, Address(f"n{number}.example", 80))
        while len(system.asked) < 50:  # noqa: ASYNC110 - threads ask
            await trio.sleep(0.001)
        assert shared.borrowed_tokens == 0
        assert await names.look_up(Address("quick.example", 80))


async def test_a_question_is_asked_once_however_many_wait_and_goes_on_without_them(
    system: SystemResolver,
) -> None:
    names.use_own_threads()
    address = Address("slow.example", 80)
    async with running_tasks() as nursery:
        for _ in range(20):
            nursery.start_soon(names.look_up, address)
        while not system.asked:  # noqa: ASYNC110 - a thread asks
            await trio.sleep(0.001)
    found = []

    async def look() -> None:
        found.append(await names.look_up(address))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(look)
        await trio.testing.wait_all_tasks_blocked()
        system.answers.set()
    assert found == [[(socket.AF_INET, ("192.0.2.1", 80))]]
    assert len(system.asked) == 1


async def test_every_lookup_gets_the_resolvers_error(system: SystemResolver) -> None:
    names.use_own_threads()
    system.error = AWAY
    for _ in range(2):
        with pytest.raises(socket.gaierror, match="Temporary failure"):
            await names.look_up(Address("quick.example", 80))


def test_an_address_that_is_resolved_leads_to_one_place_and_keeps_its_name() -> None:
    address = names.ResolvedAddress("app.example", 80, "2001:db8::1")
    assert known_sockaddr(address) == (socket.AF_INET6, ("2001:db8::1", 80))
    assert str(address) == "app.example:80"
    assert describe_address(address) == "app.example:80 at 2001:db8::1"


async def test_look_ups_that_hang_take_a_limited_number_of_threads(system: SystemResolver) -> None:
    names.use_own_threads()
    async with trio.open_nursery() as nursery:
        for number in range(names.THREADS_MAX + 8):
            nursery.start_soon(names.look_up, Address(f"n{number}.example", 80))
        while len(system.asked) < names.THREADS_MAX:
            await trio.testing.wait_all_tasks_blocked(0.05)
        asked = len(system.asked)
        system.answers.set()
    assert asked == names.THREADS_MAX
